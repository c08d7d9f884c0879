/**
 * `npm run bench:schema [-- --schemas N --rounds N]`: cold reads on 10,000 tables with `jit = on`. Each round starts
 * new pgpools, reads each table of a tenant once, and is paired with a new direct connection.
 */
import { parseArgs } from "node:util";
import { Pgpool, Postgres, RawClient, Scope, superuser } from "../cluster/harness/harness.ts";
import { TABLES_PER_SCHEMA, tenantSql } from "./large_schema.ts";

const { values: args } = parseArgs({
  options: {
    schemas: { type: "string", default: "500" },
    rounds: { type: "string", default: "5" },
  },
});
/** Covers the first scan of the catalogs. */
const LATER_MS = 3000;
const schemas = Number(args.schemas);
const login = { user: superuser, database: "test" };
const addressOf = ({ port }: { readonly port: number }) => ({ host: "127.0.0.1", port });

await using scope = new Scope();
const primary = await Postgres.create(scope);
await RawClient.session(addressOf(primary), login, async (client) => {
  for (let n = 0; n < schemas; n++) await client.rows(tenantSql(`s${n}`));
  await client.rows("ALTER DATABASE test SET jit = on");
  await client.rows("ANALYZE");
});
const standby = await primary.createStandby();
await standby.catchUpWith(primary);

const configs = {
  direct: undefined,
  "transaction pooling": { pool_mode: "transaction" },
  "+ read_consistency = global": { pool_mode: "transaction", read_consistency: "global" },
};

/** Mean milliseconds per read, for the first and the second pass over the tables, and for later ones. */
async function measure(config: object | undefined, prefix: string) {
  await using own = new Scope();
  const backends = [primary, standby];
  const pgpool =
    config && (await Pgpool.create(own, { backends, config: { backend_weight0: 0, ...config } }));
  await pgpool?.untilServing();
  return await RawClient.session(addressOf(pgpool ?? standby), login, async (client) => {
    await client.rows("SET search_path = s0");
    const pass = async () => {
      const start = performance.now();
      for (let n = 0; n < TABLES_PER_SCHEMA; n++) await client.rows(`SELECT * FROM ${prefix}t${n}`);
      return (performance.now() - start) / TABLES_PER_SCHEMA;
    };
    const [cold, warm] = [await pass(), await pass()];
    const later: number[] = [];
    for (const end = performance.now() + LATER_MS; performance.now() < end;)
      later.push(await pass());
    return { cold, warm, later: later.reduce((sum, ms) => sum + ms) / later.length };
  });
}

const median = (values: readonly number[]) =>
  values.toSorted((a, b) => a - b)[values.length >> 1]?.toFixed(2);

console.log(
  `${schemas * TABLES_PER_SCHEMA} tables, ms per read, median of ${args.rounds} rounds\n`,
);
console.log("| names | connection | cold | warm | later |\n|---|---|---|---|---|");
for (const [names, prefix] of Object.entries({ search_path: "", qualified: "s0." })) {
  const samples = [];
  for (let round = 0; round < Number(args.rounds); round++)
    for (const [name, config] of Object.entries(configs))
      samples.push({ name, ...(await measure(config, prefix)) });
  for (const name of Object.keys(configs)) {
    const own = samples.filter((sample) => sample.name === name);
    const passes = ["cold", "warm", "later"] as const;
    const medians = passes.map((pass) => median(own.map((each) => each[pass])));
    console.log(`| ${names} | ${name} | ${medians.join(" | ")} |`);
  }
}
