/** Clients of postgres.js at the same time, which prepare and pipeline by themselves. */
import postgres from "postgres";
import { Transcript } from "../transcript.ts";

export const postgresJs = (port: number, clients: number): Promise<readonly string[]> =>
  Promise.all(Array.from({ length: clients }, (_, id) => work(port, id))).then((all) => all.flat());

async function work(port: number, id: number): Promise<readonly string[]> {
  const sql = postgres({
    ...{ host: "127.0.0.1", port, username: "postgres", database: "test", max: 1 },
    connection: { application_name: `postgres_js ${id}` },
  });
  const transcript = new Transcript();
  const send = (step: string, value: unknown) => transcript.record(`client ${id} ${step}`, value);
  const sum = () => sql`SELECT sum(n)::int AS sum FROM visits WHERE client = ${id}`;
  try {
    await sql.unsafe(`SET app.tenant = '${id}'`);
    for (let round = 0; round < 6; round++) {
      const committed = sql.begin(async (tx) => {
        await tx`INSERT INTO visits ${tx({ client: id, n: round, note: `${id} was here` })}`;
        const inner = tx.savepoint((inside) => inside`INSERT INTO visits VALUES (${id}, ${round})`);
        await transcript.fails(`client ${id} savepoint`, () => inner);
        send("own write", await tx`SELECT count(*)::int FROM visits WHERE client = ${id}`);
        if (round % 3 === 0) throw new Error("changed my mind");
        return "committed";
      });
      send("transaction", await committed.catch(({ message }) => message));
      // Sent at once, without waiting for answers.
      const pipeline = [1, 2, 3].map((n) => sql`SELECT ${n}::int * ${round}::int AS product`);
      send("pipeline", await Promise.all([...pipeline, sum()]));
    }
    const seen: unknown[] = [];
    await sql`SELECT g FROM generate_series(1, 50) g`.cursor(20, (rows) => {
      seen.push(rows.length);
    });
    send("cursor", seen);
    send("tenant", await sql`SELECT current_setting('app.tenant')`);
  } finally {
    await sql.end({ timeout: 10 });
  }
  return transcript.lines;
}
