package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
	"unsafe"
)

type server struct {
	t                *trial
	name, dir        string
	address, monitor string
	process          *exec.Cmd
	exited           chan struct{}
	earlierCPU       time.Duration // of its processes that have ended
	finalPeak        float64       // of its last process, if that was shut down in this row
}

var nextPort = rand.IntN(12000)

// freeAddress returns an unused loopback port, below those that the kernel gives to clients.
func freeAddress() string {
	for range 12000 {
		nextPort++
		address := "127.0.0.1:" + strconv.Itoa(20000+nextPort%12000)
		if listener, err := net.Listen("tcp", address); err == nil {
			listener.Close()
			return address
		}
	}
	panic("no free port")
}

// define prepares a server without starting it.
func (t *trial) define(config string) *server {
	s := &server{t: t, address: freeAddress(), monitor: freeAddress()}
	s.name = fmt.Sprintf("%s-%d", filepath.Base(t.dir), len(t.servers))
	s.dir = filepath.Join(t.dir, s.name)
	check(os.Mkdir(s.dir, 0o700))
	s.configure(config)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.servers = append(t.servers, s)
	return s
}

// configure writes the configuration file, in which @STORE@ stands for the server's store.
func (s *server) configure(config string) {
	config = strings.ReplaceAll(config, "@STORE@", strconv.Quote(filepath.Join(s.dir, "store")))
	text := fmt.Sprintf("listen: %q\nhttp: %q\nserver_name: %q\n%s\n", s.address, s.monitor, s.name, config)
	check(os.WriteFile(filepath.Join(s.dir, "conf"), []byte(text), 0o600))
}

func (t *trial) server(config string) *server {
	s := t.define(config)
	s.start()
	return s
}

// jetStream returns a jetstream block with the further keys.
func (t *trial) jetStream(keys string) string {
	if t.relaxed {
		keys += "\nsync_interval: \"2m\""
	}
	return "jetstream {\nstore_dir: @STORE@\n" + keys + "\n}\n"
}

// cluster starts n servers with routes to each other.
func (t *trial) cluster(n int, clusterKeys, config string) []*server {
	var listens, urls []string
	for i := range n {
		listens = append(listens, freeAddress())
		urls = append(urls, strconv.Quote("nats://"+listens[i]))
	}
	var servers []*server
	for _, listen := range listens {
		servers = append(servers, t.server(fmt.Sprintf("cluster {\nname: breadth\nlisten: %q\nroutes: [%s]\n%s\n}\n%s",
			listen, strings.Join(urls, ","), clusterKeys, config)))
	}
	return servers
}

// start returns when the server greets a client by its own name.
func (s *server) start() {
	binary, args := s.t.peer, []string{"-c", filepath.Join(s.dir, "conf")}
	if s.t.isBroker {
		binary = s.t.broker
		if s.t.shards > 0 {
			args = append(args, "--shards", itoa(s.t.shards))
		}
	}
	log := must(os.OpenFile(filepath.Join(s.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	defer log.Close()
	process, exited := exec.Command(binary, args...), make(chan struct{})
	process.Stdout, process.Stderr = log, log
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(process.Start())
	s.process, s.exited = process, exited
	go func() {
		process.Wait()
		close(exited)
	}()
	s.t.until(500*time.Microsecond, func() bool {
		select {
		case <-exited:
			text := must(os.ReadFile(log.Name()))
			panic(fmt.Sprintf("the server has exited: %s", text[max(0, len(text)-400):]))
		default:
		}
		conn, err := net.Dial("tcp", s.address)
		if err != nil {
			return false
		}
		defer conn.Close()
		deadline, _ := s.t.ctx.Deadline()
		conn.SetDeadline(deadline)
		greeting, err := bufio.NewReader(conn).ReadString('\n')
		expect(err != nil || strings.Contains(greeting, s.name), "another program has taken %s", s.address)
		return err == nil
	})
}

func (s *server) kill() {
	if s.process != nil {
		s.earlierCPU = s.cpu()
		// An instrumented build writes its counters only when it exits by itself.
		if os.Getenv("LLVM_PROFILE_FILE") == "" {
			s.process.Process.Kill()
		} else {
			s.process.Process.Signal(syscall.SIGINT)
		}
		<-s.exited
		s.process = nil
	}
}

func (s *server) shutDown() {
	s.finalPeak = s.peakMB()
	check(s.process.Process.Signal(syscall.SIGINT))
	receive(s.t, s.exited)
	s.earlierCPU += s.process.ProcessState.UserTime() + s.process.ProcessState.SystemTime()
	s.process = nil
}

func (s *server) cpu() time.Duration {
	if s.process == nil {
		return s.earlierCPU
	}
	return s.earlierCPU + processCPU(s.process.Process.Pid)
}

// processCPU reads the CPU clock of a process. That is utime + stime of /proc/PID/stat, with
// io_uring's workers and the threads that have ended, but in nanoseconds instead of ticks.
func processCPU(pid int) time.Duration {
	var now syscall.Timespec
	syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(^pid<<3|2), uintptr(unsafe.Pointer(&now)), 0)
	return time.Duration(now.Nano())
}

func (s *server) resetPeak() {
	s.finalPeak = 0
	if s.process != nil {
		os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", s.process.Process.Pid), []byte("5"), 0)
	}
}

func (s *server) peakMB() float64 {
	if s.process == nil {
		return s.finalPeak
	}
	status := must(os.ReadFile(fmt.Sprintf("/proc/%d/status", s.process.Process.Pid)))
	_, rest, found := strings.Cut(string(status), "VmHWM:")
	expect(found, "a server has exited")
	return must(strconv.ParseFloat(strings.Fields(rest)[0], 64)) / 1024
}

var monitoring = http.Client{Transport: &http.Transport{DisableCompression: true}}

// page fetches a page of the monitoring port.
func (s *server) page(path string) ([]byte, error) {
	response, err := monitoring.Do(must(http.NewRequestWithContext(s.t.ctx, "GET", "http://"+s.monitor+path, nil)))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", path, response.Status)
	}
	return io.ReadAll(response.Body)
}

func decode[T any](data []byte) (value T) {
	check(json.Unmarshal(data, &value))
	return value
}
