// Breadth times a broker beside nats-server in many short workloads, on fresh servers on loopback.
//
// A workload prepares its servers once and then measures one or more rows. To add one, call
// register from an init function in any file of this directory.
package main

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"time"
)

const legend = `Times are medians, in ms. A ratio is the broker's value divided by the peer's; the goal is 0.5.
CPU is that of all servers, until they are idle again. RSS is the sum of their peaks in the row, in MB.
"client" is this program's CPU time with the broker: if it is near the wall time, the client is the limit.
* both servers have sync_interval "2m"; elsewhere both have their defaults, and only Ringmesh fsyncs.`

type workload struct {
	rows []string
	run  func(*trial)
}

var workloads []workload

// register adds a workload that measures the rows, whose names are separated by spaces.
func register(rows string, run func(*trial)) {
	workloads = append(workloads, workload{strings.Fields(rows), run})
}

type options struct {
	broker, peer, perf string
	rounds, shards     int
	seed               uint64
	scale              float64
	only               *regexp.Regexp
}

type sample struct {
	wall, cpu, client, rss float64
	relaxed                bool
}

type result struct {
	name      string
	cpu, wall float64
}

func parseOptions() options {
	var o options
	flag.StringVar(&o.peer, "peer", os.Getenv("NATS_SERVER_BIN"), "the nats-server `binary` (default: $NATS_SERVER_BIN, or from PATH)")
	flag.IntVar(&o.rounds, "rounds", 1, "runs of each workload on each server")
	flag.IntVar(&o.shards, "shards", 0, "the broker's shards (default: its own choice)")
	flag.Uint64Var(&o.seed, "seed", 1, "varies sizes, names and shapes")
	flag.Float64Var(&o.scale, "scale", 1, "multiplies the counts")
	flag.StringVar(&o.perf, "perf", "", "write the broker's profile of each row to this `directory`, with perf record")
	only := flag.String("only", "", "measure only the rows that match this `regex`")
	list := flag.Bool("list", false, "print the rows, one workload per line")
	flag.Usage = func() {
		fmt.Fprintln(os.Stderr, "usage: breadth BROKER [--peer NATS_SERVER] [--rounds N] [--only REGEX] [--seed N] [--scale F]")
		flag.PrintDefaults()
	}
	flag.Parse()
	if flag.NArg() > 0 {
		o.broker = flag.Arg(0)
		flag.CommandLine.Parse(flag.Args()[1:])
	}
	if *list {
		for _, w := range workloads {
			fmt.Println(strings.Join(w.rows, " "))
		}
		os.Exit(0)
	}
	if o.broker == "" || flag.NArg() > 0 || o.rounds < 1 || o.scale <= 0 {
		flag.Usage()
		os.Exit(2)
	}
	if o.peer == "" {
		o.peer = "nats-server"
	}
	var err error
	for _, path := range []*string{&o.broker, &o.peer} {
		if *path, err = exec.LookPath(*path); err != nil {
			quit(err)
		}
	}
	if o.only, err = regexp.Compile(*only); err != nil {
		quit(err)
	}
	return o
}

func quit(reason any) {
	fmt.Fprintln(os.Stderr, "breadth:", reason)
	os.Exit(2)
}

func main() {
	o := parseOptions()
	debug.SetGCPercent(400)
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM)
	go func() {
		<-signals
		if t := running.Load(); t != nil {
			t.close()
		}
		os.Exit(130)
	}()
	makeCorpora(o.seed)

	fmt.Printf("broker: %s; peer: %s; seed %d, scale %g, rounds %d\n%s\n\n", version(o.broker), version(o.peer), o.seed, o.scale, o.rounds, legend)
	fmt.Printf("%-28s %8s %8s %6s   %8s %8s %6s   %5s %5s %5s   %6s\n", "row", "CPU", "peer", "ratio", "wall", "peer", "ratio", "RSS", "peer", "ratio", "client")
	var results []result
	failed := 0
	for _, w := range workloads {
		if slices.ContainsFunc(w.rows, o.only.MatchString) {
			measured, failures := compare(&o, w)
			results = append(results, measured...)
			failed += failures
		}
	}
	if len(results)+failed == 0 {
		quit("no row matches --only")
	}
	tabulate(results)
	summarize(results, failed)
	if failed > 0 {
		os.Exit(1)
	}
}

func version(binary string) string {
	out, _ := exec.Command(binary, "-v").Output()
	line, _, _ := strings.Cut(string(out), "\n")
	return line
}

// compare runs a workload on both servers in turn, and prints its rows.
func compare(o *options, w workload) (results []result, failed int) {
	samples := [2]map[string][]sample{{}, {}}
	var problems []string
	for round := 0; round < o.rounds && problems == nil; round++ {
		for turn := range 2 {
			side := (round + turn) % 2
			got, err := runTrial(o, w, side == 0)
			for row, s := range got {
				samples[side][row] = append(samples[side][row], s)
			}
			if err != nil {
				problems = append(problems, fmt.Sprintf("%s: %v", [2]string{"broker", "peer"}[side], err))
			}
		}
	}
	for _, row := range w.rows {
		if !o.only.MatchString(row) {
			continue
		}
		if problems != nil {
			fmt.Printf("%-28s FAILED %s\n", row, strings.Join(problems, "; "))
			failed++
			continue
		}
		a, b := medians(samples[0][row]), medians(samples[1][row])
		label := row
		if a.relaxed {
			label += " *"
		}
		fmt.Printf("%-28s %8.1f %8.1f %6.2f   %8.1f %8.1f %6.2f   %5.0f %5.0f %5.2f   %6.0f\n",
			label, a.cpu, b.cpu, a.cpu/b.cpu, a.wall, b.wall, a.wall/b.wall, a.rss, b.rss, a.rss/b.rss, a.client)
		results = append(results, result{row, a.cpu / b.cpu, a.wall / b.wall})
	}
	return results, failed
}

func medians(samples []sample) sample {
	of := func(field func(sample) float64) float64 {
		var values []float64
		for _, s := range samples {
			values = append(values, field(s))
		}
		slices.Sort(values)
		return (values[(len(values)-1)/2] + values[len(values)/2]) / 2
	}
	return sample{
		wall:    of(func(s sample) float64 { return s.wall }),
		cpu:     of(func(s sample) float64 { return s.cpu }),
		client:  of(func(s sample) float64 { return s.client }),
		rss:     of(func(s sample) float64 { return s.rss }),
		relaxed: samples[0].relaxed,
	}
}

// tabulate prints the distribution of the ratios in Markdown, and names the rows that are slower.
func tabulate(results []result) {
	bounds := []float64{0.25, 0.5, 0.7, 1}
	fmt.Print("\n| ratio |")
	lower := 0.0
	for _, bound := range bounds {
		fmt.Printf(" %g to %g |", lower, bound)
		lower = bound
	}
	fmt.Printf(" more |\n|---|%s\n", strings.Repeat("--:|", len(bounds)+1))
	line := func(label string, ratio func(result) float64) {
		counts := make([]int, len(bounds)+1)
		for _, r := range results {
			class, _ := slices.BinarySearch(bounds, ratio(r))
			counts[class]++
		}
		fmt.Printf("| %s |", label)
		for _, count := range counts {
			fmt.Printf(" %d |", count)
		}
		fmt.Println()
	}
	line("CPU time", func(r result) float64 { return r.cpu })
	line("wall time", func(r result) float64 { return r.wall })
	fmt.Println()
	for _, r := range results {
		if max(r.cpu, r.wall) > 1 {
			fmt.Printf("behind: %s, %.2f in CPU time and %.2f in wall time\n", r.name, r.cpu, r.wall)
		}
	}
}

func summarize(results []result, failed int) {
	var halfCPU, halfWall, slower int
	var worst string
	var highest float64
	for _, r := range results {
		if r.cpu <= 0.5 {
			halfCPU++
		}
		if r.wall <= 0.5 {
			halfWall++
		}
		if r.wall > 1 {
			slower++
		}
		if ratio := max(r.cpu, r.wall); ratio > highest {
			worst, highest = r.name, ratio
		}
	}
	fmt.Printf("\n%d of %d rows within 0.5 of the peer's CPU time, %d within 0.5 of its wall time; %d rows slower in wall time; %d failed; worst: %s %.1f\n",
		halfCPU, len(results)+failed, halfWall, slower, failed, worst, highest)
}

func millis(d time.Duration) float64 { return d.Seconds() * 1000 }
