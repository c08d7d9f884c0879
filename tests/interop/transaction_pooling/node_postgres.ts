/** Clients of node-postgres at the same time, each with named statements of its own. */
import pg from "pg";
import { Transcript } from "../transcript.ts";

export const nodePostgres = (port: number, clients: number): Promise<readonly string[]> =>
  Promise.all(Array.from({ length: clients }, (_, id) => work(port, id))).then((all) => all.flat());

async function work(port: number, id: number): Promise<readonly string[]> {
  const client = new pg.Client({
    ...{ host: "127.0.0.1", port, user: "postgres", database: "test" },
    application_name: `node_postgres ${id}`,
  });
  const transcript = new Transcript();
  const send = (step: string, value: unknown) => transcript.record(`client ${id} ${step}`, value);
  // The names are the same in all clients, and the texts are not.
  const sum = {
    name: "sum",
    text: `SELECT sum(n)::int + ${id} AS sum FROM visits WHERE client = $1`,
  };
  const insert = { name: "insert", text: "INSERT INTO visits VALUES ($1, $2, $3) RETURNING note" };
  await client.connect();
  try {
    await client.query(`SET app.tenant = '${id}'`);
    for (let round = 0; round < 6; round++) {
      await client.query("BEGIN");
      const values = [id, round, `${id} was here`];
      send("inserted", (await client.query({ ...insert, values })).rows);
      send("own write", (await client.query({ ...sum, values: [id] })).rows);
      await client.query(round % 3 === 0 ? "ROLLBACK" : "COMMIT");
      send("afterwards", (await client.query({ ...sum, values: [id] })).rows);
      send("unnamed", (await client.query("SELECT $1::text || $2::int AS t", ["x", round])).rows);
    }
    await transcript.fails(`client ${id} again`, () =>
      client.query({ ...insert, values: [id, 1, "again"] }),
    );
    send("tenant", (await client.query("SELECT current_setting('app.tenant')")).rows);
    send("name", (await client.query("SHOW application_name")).rows);
  } finally {
    await client.end();
  }
  return transcript.lines;
}
