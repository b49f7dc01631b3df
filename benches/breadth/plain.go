package main

import "github.com/nats-io/nats.go/jetstream"

// The paths that most programs use, without any further feature.
func init() {
	register("core-small core-fanout", func(t *trial) {
		s := t.server("")
		t.relay("core-small", t.flow(1_000_000, jsonText, 64), s.dial(), s.dial())
		var subscribers []endpoint
		for range 10 {
			subscribers = append(subscribers, s.dial())
		}
		t.relay("core-fanout", t.flow(200_000, jsonText, 128), s.dial(), subscribers...)
	})

	register("queue-requests", func(t *trial) {
		s, subject := t.server(""), t.word()
		for range t.about(8) {
			member := s.dial()
			member.listen(subject+" workers", func(m *message) { member.publish(string(m.reply), m.data) })
			member.roundTrip()
		}
		n, data, asker := t.count(100_000), t.payloads(jsonText, 128), s.dial()
		t.measure("queue-requests", func() {
			asker.requests(n, 256, func(i int) request { return request{subject: subject, body: data.make(i)} },
				func(i int, m *message) { data.verify(m.data, i) })
		})
	})

	register("kv-put-serial kv-get-serial", func(t *trial) {
		t.relaxed = true
		kv := must(t.single().js().CreateKeyValue(t.ctx, jetstream.KeyValueConfig{Bucket: t.word()}))
		n, data, prefix := t.count(5000), t.payloads(jsonText, 128), t.word()
		t.step("kv-put-serial", func() {
			for i := range n {
				must(kv.Put(t.ctx, prefix+itoa(i), data.make(i)))
			}
		})
		t.measure("kv-get-serial", func() {
			for i := range n {
				data.verify(must(kv.Get(t.ctx, prefix+itoa(i))).Value(), i)
			}
		})
	})

	register("r3-publish r3-pull-ack", func(t *trial) {
		s := createIn(t.triple(), streamConfig{Replicas: 3})
		n, data := t.count(50_000), t.payloads(jsonText, 256)
		t.step("r3-publish", func() { s.store(n, 500, data, cycle(s.name, 100)) })
		s.consumer(consumerConfig{Durable: "worker"})
		t.measure("r3-pull-ack", func() {
			left, next := t.countdown(n), 0
			s.pull("worker", 200, func(m *message) {
				data.verify(m.data, next)
				next++
				s.publish(string(m.reply), nil)
				left.tick()
			})
			left.wait()
		})
	})
}
