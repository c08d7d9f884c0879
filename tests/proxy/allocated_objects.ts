/**
 * Prints how many objects an engine allocates for a request that it has seen before, as JSON by case. It must run
 * with BUN_JSC_useGC=0, or the collector would remove some of them before they are counted.
 */
import { heapStats } from "bun:jsc";
import { BACKEND } from "../../core/wire/codes.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { engineOf, RespondingConn, responseTo } from "../bench/engine.ts";

const COUNTED = 20_000;
const select = "SELECT abalance FROM pgbench_accounts WHERE aid = ";
const update = "UPDATE pgbench_accounts SET abalance = 0 WHERE aid = ";

const filled = (text: string, value: string) => text.replace(/= $/, `= ${value}`);
const parse = (statement: string, text: string) =>
  encodeFrontend({ kind: "Parse", statement, sql: filled(text, "$1"), parameterTypes: [] });
const run = (statement: string, value: string, parameterFormats: readonly 1[] = []) => [
  encodeFrontend({
    ...{ kind: "Bind", portal: "", statement },
    ...{ parameterFormats, parameters: [Buffer.from(value)], resultFormats: [] },
  }),
  encodeFrontend({ kind: "Describe", target: "P", name: "" }),
  encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 }),
  encodeFrontend({ kind: "Sync" }),
];
const protocols = {
  simple: (text: string, value: string) => [
    encodeFrontend({ kind: "Query", sql: filled(text, value) }),
  ],
  extended: (text: string, value: string) => [parse("", text), ...run("", value)],
  // node-postgres sends a Buffer like this: in binary format, and without a declared type.
  binary: (text: string, value: string) => [parse("", text), ...run("", value, [1])],
  prepared: (text: string, value: string) => run(text, value),
};
const reads = Array.from({ length: 25 }, (_, at) => select.replace("abalance", `a${at}`));
const works = {
  read: [select],
  reads,
  write: [update],
  transaction: ["BEGIN", update, select, "COMMIT"],
};

/** Answers by itself until `isSilent`, and then only counts. */
class CountingConn extends RespondingConn {
  isSilent = false;
  sent = 0;
  override send(bytes: Uint8Array): boolean {
    this.sent++;
    return this.isSilent || super.send(bytes);
  }
}

const settled = () => new Promise((resolve) => setImmediate(resolve));
const objects = () => Object.values(heapStats().objectTypeCounts).reduce((sum, n) => sum + n, 0);

async function count(
  poolMode: string,
  requestOf: typeof protocols.simple,
  texts: readonly string[],
): Promise<number> {
  let status = "I";
  const responseOf = (request: Uint8Array) => {
    const response = Buffer.from(responseTo(request));
    if (response.at(-6) === BACKEND.ReadyForQuery) response.write(status, response.length - 1);
    return response;
  };
  const server = new CountingConn(responseOf);
  const client = new CountingConn(() => undefined);
  // With a clock that advances, a slow run would also count a poll of the catalogs.
  const stoppedClock = () => 0;
  const settings = { pool_mode: poolMode, default_pool_size: "1" };
  engineOf(settings, () => server, stoppedClock).accept(client);
  const send = async (bytes: Uint8Array) => {
    client.receive(bytes);
    await settled();
  };
  const parameters = new Map([["user", "ann"]]);
  await send(encodeFrontend({ kind: "StartupMessage", major: 3, minor: 0, parameters }));
  for (const text of texts)
    await send(Buffer.concat([parse(text, text), encodeFrontend({ kind: "Sync" })]));
  const requests: Uint8Array[] = [];
  const responses: Uint8Array[] = [];
  for (let at = 0; at < 100; at++) {
    const request = Buffer.concat(requestOf(texts[at % texts.length] as string, `${1000 + at}`));
    status = texts[0] === "BEGIN" && (at + 1) % texts.length > 0 ? "T" : "I";
    await send(request);
    requests.push(request);
    responses.push(responseOf(request));
  }
  client.isSilent = server.isSilent = true;
  client.sent = server.sent = 0;
  const before = objects();
  for (let at = 0; at < COUNTED; at++) {
    client.handler.onData(requests[at % requests.length] as Uint8Array);
    server.handler.onData(responses[at % responses.length] as Uint8Array);
  }
  const allocated = objects() - before;
  if (client.sent !== COUNTED || server.sent !== COUNTED)
    throw new Error(`${server.sent} requests and ${client.sent} answers were passed on`);
  return allocated / COUNTED;
}

const counts: Record<string, number> = {};
for (const poolMode of ["session", "transaction"]) {
  for (const [protocol, requestOf] of Object.entries(protocols)) {
    for (const [work, texts] of Object.entries(works)) {
      // On shared connections pgpool asks for the types of such a Parse, unless it is among the client's last sixteen.
      if (texts === reads && protocol === "binary" && poolMode === "transaction") continue;
      counts[`${work}, ${protocol}, pool_mode ${poolMode}`] = await count(
        poolMode,
        requestOf,
        texts,
      );
    }
  }
}
console.log(JSON.stringify(counts));
process.exit(0);
