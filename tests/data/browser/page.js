// Exercises a broker through nats.js. `scripts/browser` bundles this page, opens it in a browser
// and reads its report.

import { headers, nkeyAuthenticator, wsconnect } from "@nats-io/nats-core";

const LIMIT_MS = 20000;
const encode = (text) => new TextEncoder().encode(text);

const check = (found, wanted) => {
  const [one, other] = [found, wanted].map((value) => JSON.stringify(value));
  if (one !== other) throw new Error(`${one} instead of ${other}`);
};

// Runs the work on a new connection, then closes it.
const using = async (options, work) => {
  const client = await wsconnect({ reconnect: false, timeout: LIMIT_MS, ...options });
  try {
    return await work(client);
  } finally {
    await client.close();
  }
};

const refused = async (options) => {
  try {
    await using(options, () => {});
  } catch (error) {
    return error.message;
  }
  throw new Error("it was let in");
};

const messages = (servers) => () =>
  using({ servers, user: "ann", pass: "secret" }, async (client) => {
    const subscription = client.subscribe("order.*", { max: 2000 });
    for (let number = 0; number < 2000; number++) client.publish("order.eu", String(number));
    let next = 0;
    for await (const message of subscription) check(message.string(), String(next++));
    check(next, 2000);
  });

const tests = (urls, seed) => ({
  "messages come in order": messages(urls.ws),
  "messages come in order through TLS": messages(urls.wss),
  "requests are answered, with headers": () =>
    using({ servers: urls.wss, user: "ann", pass: "secret" }, async (client) => {
      client.subscribe("ask", { callback: (_, message) => message.respond(message.data, { headers: message.headers }) });
      const own = headers();
      own.set("Colour", "blue");
      const answer = await client.request("ask", "hello", { timeout: LIMIT_MS, headers: own });
      check([answer.string(), answer.headers.get("Colour")], ["hello", "blue"]);
    }),
  "large messages arrive whole": () =>
    using({ servers: urls.ws, user: "ann", pass: "secret" }, async (client) => {
      const subscription = client.subscribe("large", { max: 4 });
      const body = encode("0123456789".repeat(100000));
      for (let number = 0; number < 4; number++) client.publish("large", body);
      for await (const message of subscription) check(message.data.length, body.length);
    }),
  "cookies log in": async () => {
    document.cookie = "name=ann";
    document.cookie = "word=secret";
    await using({ servers: urls.ws }, (client) => client.flush());
    document.cookie = "word=wrong";
    await refused({ servers: urls.ws });
    for (const name of ["name", "word"]) document.cookie = `${name}=; max-age=0`;
  },
  "a key logs in": () =>
    using({ servers: urls.wss, authenticator: nkeyAuthenticator(encode(seed)) }, (client) => client.flush()),
  "strangers are refused": () => refused({ servers: urls.ws, user: "ann", pass: "wrong" }),
  "pages from elsewhere are refused": () => refused({ servers: urls.elsewhere, user: "ann", pass: "secret" }),
});

const main = async () => {
  const { urls, seed } = await (await fetch("/facts")).json();
  const report = [];
  for (const [name, test] of Object.entries(tests(urls, seed))) {
    const late = new Promise((_, reject) => setTimeout(() => reject(new Error("it takes too long")), LIMIT_MS));
    const error = await Promise.race([test(), late]).then(() => "", (error) => error.message || String(error));
    report.push({ name, error });
  }
  await fetch("/report", { method: "POST", body: JSON.stringify({ report, agent: navigator.userAgent }) });
};

main().catch((error) => fetch("/report", { method: "POST", body: JSON.stringify({ report: [{ name: "the page", error: String(error) }] }) }));
