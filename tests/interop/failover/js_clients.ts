/** Clients of node-postgres and postgres.js, which work for each line of the input. */
import { createInterface } from "node:readline";
import pg from "pg";
import postgres from "postgres";

const send = (driver: string, value: unknown) =>
  process.stdout.write(`${driver}: ${JSON.stringify(value)}\n`);

// A connection with which a pool replaces its first one would not have these settings.
const settings = "SET search_path = tenant, public; SET ROLE app";
const pool = new pg.Pool({ max: 1, idleTimeoutMillis: 0, application_name: "shop" });
await pool.query(settings);
const sql = postgres({ max: 1, target_session_attrs: "primary" });
await sql.unsafe(settings);

const read: pg.QueryConfig = {
  name: "read",
  text: "SELECT *, $1::bytea FROM place",
  values: [Buffer.from("a")],
};
const write: pg.QueryConfig = {
  name: "write",
  text: "INSERT INTO visits VALUES ($1) RETURNING *",
  values: [1],
};

for await (const _ of createInterface({ input: process.stdin })) {
  for (let n = 0; n < 3; n++) {
    for (const query of [read, write]) send("node-postgres", (await pool.query(query)).rows);
    send("postgres.js", (await sql`SELECT ${n}::int`.describe()).types);
    send("postgres.js", sql.parameters);
    const pipeline = sql.begin((tx) => [
      tx`SELECT *, ${["glad"]}::mood[] FROM place`,
      tx`INSERT INTO visits VALUES (${n}, ${"glad"}) RETURNING *`,
    ]);
    send("postgres.js", await pipeline);
  }
  process.stdout.write("idle\n");
}
await Promise.all([pool.end(), sql.end()]);
