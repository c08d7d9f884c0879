/**
 * What a query costs the proxy without sockets where many clients share few server connections, so that
 * nearly every query waits for one. `bun tests/bench/transaction_pool.bench.ts [simple|extended|prepared]`.
 */
import { BACKEND } from "../../core/wire/codes.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";
import { engineOf, RespondingConn } from "./engine.ts";
import { percentile } from "./table.ts";

const CLIENTS = 400;
const CONNECTIONS = 20;
const BATCH = 4000;

const engine = engineOf({
  pool_mode: "transaction",
  default_pool_size: String(CONNECTIONS),
  max_client_conn: String(CLIENTS),
  num_init_children: String(CONNECTIONS),
});

const sql = "SELECT abalance FROM pgbench_accounts WHERE aid = 1";
const run = (statement: string) => [
  encodeFrontend({
    kind: "Bind",
    portal: "",
    statement,
    parameterFormats: [],
    parameters: [],
    resultFormats: [],
  }),
  encodeFrontend({ kind: "Describe", target: "P", name: "" }),
  encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 }),
  encodeFrontend({ kind: "Sync" }),
];
const parse = (statement: string) =>
  encodeFrontend({ kind: "Parse", statement, sql, parameterTypes: [] });

/** What a client says first, and what it says each time after that. */
const requests: { readonly [mode: string]: readonly [Uint8Array, Uint8Array] } = {
  simple: [encodeFrontend({ kind: "Query", sql }), encodeFrontend({ kind: "Query", sql })],
  extended: [Buffer.concat([parse(""), ...run("")]), Buffer.concat([parse(""), ...run("")])],
  prepared: [Buffer.concat([parse("P0"), ...run("P0")]), Buffer.concat(run("P0"))],
};
const mode = process.argv[2] ?? "simple";
const [first, others] = requests[mode] ?? [];
if (first === undefined || others === undefined) throw new Error(`no such protocol: ${mode}`);

const startup = encodeFrontend({
  kind: "StartupMessage",
  major: 3,
  minor: 0,
  parameters: new Map([
    ["user", "ann"],
    ["database", "bench"],
  ]),
});

const READY_FOR_QUERY = 0x5a;
const batches: number[] = [];
let answered = 0;
let before = process.cpuUsage();

function noteAnswer(): void {
  if (++answered % BATCH !== 0) return;
  const { user, system } = process.cpuUsage(before);
  batches.push((user + system) / BATCH);
  before = process.cpuUsage();
  if (batches.length < 40) return;
  const warm = batches.slice(batches.length / 2);
  console.log(`${mode}: ${percentile(warm, 0.5)?.toFixed(2)} µs a query`);
  process.exit(0);
}

for (let client = 0; client < CLIENTS; client++) {
  let readies = 0;
  const conn = new RespondingConn((bytes) => {
    if (bytes[0] === BACKEND.ErrorResponse) throw new Error(Buffer.from(bytes).toString());
    if (bytes.at(-6) !== READY_FOR_QUERY) return undefined;
    readies++;
    if (readies > 1) noteAnswer();
    return readies === 1 ? first : others;
  });
  engine.accept(conn);
  conn.receive(startup);
}
