/** `npm run bench:memory`: the memory of each pooler per idle client. */
import { parseArgs } from "node:util";
import { RawClient, Scope } from "../cluster/harness/harness.ts";
import { describeTestbed, startTestbed } from "./contenders.ts";
import { memoryMb, settledMemoryMb } from "./measure.ts";
import { poolerFlags, poolerOptions, poolerUsage, positiveInteger } from "./options.ts";
import { markdown } from "./table.ts";

const { values: args } = parseArgs({ options: { clients: { type: "string" }, ...poolerFlags } });
if (args.help) {
  console.log(`usage: npm run bench:memory -- [options]
  --clients N       idle clients (default 10000, or 200 with session pooling)
${poolerUsage}`);
  process.exit(0);
}
const count = positiveInteger(
  "clients",
  args.clients ?? (args["pool-mode"] === "session" ? "200" : "10000"),
);
const options = poolerOptions(args, count);

/** Each client runs these first, so that its per-session caches count. */
const queries = [1, 2, 3, 4, 5, 6, 7, 8].flatMap((id) => [
  `SELECT abalance FROM pgbench_accounts WHERE aid = ${id}`,
  `SELECT bbalance FROM pgbench_branches WHERE bid = ${id}`,
  `SELECT tbalance FROM pgbench_tellers WHERE tid = ${id}`,
]);

await using scope = new Scope();
const testbed = await startTestbed(scope, options);
console.log(`${await describeTestbed(testbed, options)}\n* ${count} idle clients\n`);
const rows: string[][] = [];
for (const { name, port, pid } of testbed.contenders) {
  if (pid !== undefined) rows.push([name, ...(await measure(port, pid)).map((n) => n.toFixed(1))]);
}
console.log(
  markdown(
    ["Pooler", "Anonymous MB before", "Anonymous MB after", "kB per client", "Total PSS, MB"],
    rows,
  ),
);

async function measure(port: number, pid: number): Promise<number[]> {
  const before = await settledMemoryMb(pid);
  const login = { user: scope.owner.name, database: "test" };
  const clients: RawClient[] = [];
  try {
    while (clients.length < count) {
      const client = await RawClient.login({ host: "127.0.0.1", port }, login);
      clients.push(client);
      for (const sql of queries) await client.rows(sql);
    }
    const after = await settledMemoryMb(pid);
    return [before, after, (1024 * (after - before)) / count, memoryMb(pid)];
  } finally {
    for (const client of clients) client.destroy();
  }
}
