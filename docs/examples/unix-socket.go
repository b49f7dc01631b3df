// Connects the Go client to a server's Unix socket.
package main

import (
	"fmt"
	"log"
	"net"

	"github.com/nats-io/nats.go"
)

type unixDialer struct{ path string }

// Dial ignores the address, so the client always reconnects to the server on this host.
func (dialer unixDialer) Dial(_, _ string) (net.Conn, error) {
	return net.Dial("unix", dialer.path)
}

func main() {
	dialer := unixDialer{"/run/ringmesh/clients.sock"}
	client, err := nats.Connect("localhost", nats.SetCustomDialer(dialer), nats.SkipHostLookup())
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	rtt, err := client.RTT()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("round trip", rtt)
}
