"""Writes a linker script that groups functions by the first workload that runs them."""
import asyncio, collections, json, pathlib, re, subprocess, sys, tempfile

import nats
import paho.mqtt.client as mqtt

# The instances of a generic function are listed one by one if the unused ones are larger than this.
UNUSED_BYTES_MAX = 4096
# What valgrind cannot run (io_uring, SHA extensions), and the allocator, whose paths depend on timing.
UNPROFILED = ["_ZN4ring5uring", "_ZN*ring..uring..", "_ZN4ring6socket", "_ZN4ring11buffer_pool", "_ZN4ring5quota",
              "_ZN4ring10registered", "_ZN*$LT$ring..", "_ZN8io_uring", "_ZN4sha26sha256", "mi_", "_mi_"]


async def echo(message):
    await message.respond(message.data)


async def core(ports):
    client = await nats.connect(ports["nats"][0], connect_timeout=60)
    await client.subscribe("echo", cb=echo)
    for _ in range(10):
        await client.request("echo", b"x", timeout=60)
    await client.close()


async def mqtt_sessions(ports):
    host, port = ports["mqtt"][0].partition("//")[2].split(":")
    names = [f"device/{number}" for number in range(200)]
    clients = [mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name.replace("/", "-"), clean_session=False) for name in names]
    for name, client in zip(names, clients):
        received = []
        client.on_message = lambda *_: received.append(1)
        client.connect(host, int(port))
        client.subscribe(name, qos=1)
        client.publish(name, b"x", qos=1)
        while not received:
            assert client.loop() == mqtt.MQTT_ERR_SUCCESS


async def streams(ports):
    client = await nats.connect(ports["nats"][0], connect_timeout=60)
    js = client.jetstream(timeout=60)
    await js.add_stream(name="S", subjects=["s.*"], max_msgs=500)
    consumer = await js.pull_subscribe("s.*", "C")
    for _ in range(10):
        await asyncio.gather(*(js.publish(f"s.{n}", bytes(4096)) for n in range(100)))
        for message in await consumer.fetch(100, timeout=60):
            await message.ack()
    bucket = await js.create_key_value(bucket="B", direct=True)
    await bucket.put("key", b"value")
    await bucket.get("key")
    await client.close()
    # An idle store takes a checkpoint.
    await asyncio.sleep(5)


def profile(program, home):
    """Yields the symbols that ran during each workload."""
    # Valgrind cannot read the debug information of every compiler.
    subprocess.run(["strip", "--strip-debug", "-o", home / "ringmesh", program], check=True)
    (home / "conf").write_text(f"""
        server_name: profile, listen: "127.0.0.1:-1", ports_file_dir: "{home}", ping_interval: "2m"
        jetstream {{ store_dir: "{home}/store" }}
        mqtt {{ listen: "127.0.0.1:-1" }}
    """)
    valgrind = ["valgrind", "-q", "--fair-sched=yes", "--tool=callgrind", "--demangle=no", f"--callgrind-out-file={home}/out"]
    server = subprocess.Popen([*valgrind, home / "ringmesh", "-c", home / "conf", "--busy_poll", "off", "--io", "epoll"],
                              stderr=subprocess.PIPE, text=True)
    try:
        ports = await_ports(server, home)
        for number, workload in enumerate([core, mqtt_sessions, streams], 1):
            asyncio.run(workload(ports))
            subprocess.run(["callgrind_control", "--dump", str(server.pid)], check=True, capture_output=True)
            dump = (home / f"out.{number}").read_text()
            yield set(re.findall(r"^c?fn=\(\d+\) ([^\s']+)", dump, re.M))
    finally:
        server.kill()
        server.wait()


def await_ports(server, home):
    log = ""
    for line in server.stderr:
        log += line
        if "Server is ready" in line:
            ports = json.loads(next(home.glob("*.ports")).read_text())
            return {**ports, "mqtt": re.findall(r"mqtt://\S+", log)}
    sys.exit(f"the server did not start:\n{log}")


def prefix(symbol):
    """A pattern for all instances of a function, without the hashes that change between builds."""
    symbol = re.sub(r"(17h)[0-9a-f]{16}E.*|\.(llvm\.)?\d+$", lambda match: match[1] or "", symbol)
    return re.sub(r"Cs[0-9A-Za-z]+_", "Cs*_", symbol) if symbol.startswith("_R") else symbol


def read_symbols(program):
    """The size of each instance of each function."""
    table = subprocess.run(["nm", "--print-size", program], check=True, capture_output=True, text=True).stdout
    functions = collections.defaultdict(dict)
    for size, symbol in re.findall(r"^\w+ (\w+) [tT] (\S+)$", table, re.M):
        functions[prefix(symbol)][symbol] = int(size, 16)
    return functions


def order(functions, profiles):
    """Yields symbol prefixes. The linker takes the first that matches."""
    yield from UNPROFILED
    executed = set()
    for symbols in profiles:
        new = symbols - executed
        executed |= symbols
        for name, sizes in sorted(functions.items()):
            if hits := new.intersection(sizes):
                unused = sum(size for symbol, size in sizes.items() if symbol not in executed)
                yield from [name] if unused < UNUSED_BYTES_MAX else sorted(it.partition(".llvm.")[0] for it in hits)
    # The hash of an instance changes with the compiler and the dependencies. Its name does not.
    yield from sorted(name for name, sizes in functions.items() if executed.intersection(sizes))


def main(program, output):
    with tempfile.TemporaryDirectory() as home:
        names = dict.fromkeys(order(read_symbols(program), profile(program, pathlib.Path(home))))
    header = "/* Generated by scripts/order-functions. A stale entry only costs memory. */"
    lines = [header, "SECTIONS { .text.hot : {", *(f"*(.text*.{name}*)" for name in names), "} } INSERT BEFORE .text;"]
    pathlib.Path(output).write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
