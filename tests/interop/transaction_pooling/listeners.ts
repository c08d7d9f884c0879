/** Each function returns the payloads that `count` listeners receive. */
import { once } from "node:events";
import pg from "pg";
import postgres from "postgres";

const login = { host: "127.0.0.1", user: "postgres", database: "test" };

export async function nodePostgresListeners(port: number, count: number): Promise<string[]> {
  const clients = Array.from({ length: count }, () => new pg.Client({ ...login, port }));
  try {
    await Promise.all(clients.map((client) => client.connect()));
    await Promise.all(clients.map((client) => client.query("LISTEN jobs")));
    const events = Promise.all(clients.map((client) => once(client, "notification")));
    await clients[0]?.query("SELECT pg_notify('jobs', $1)", ["job"]);
    return (await events).map(([{ payload }]) => payload);
  } finally {
    await Promise.all(clients.map((client) => client.end()));
  }
}

export async function postgresJsListeners(port: number, count: number): Promise<string[]> {
  const clients = Array.from({ length: count }, () => ({
    sql: postgres({ ...login, port }),
    ...Promise.withResolvers<string>(),
  }));
  try {
    const handles = await Promise.all(
      clients.map(({ sql, resolve }) => sql.listen("jobs", resolve)),
    );
    await clients[0]?.sql.notify("jobs", "job");
    const payloads = await Promise.all(clients.map(({ promise }) => promise));
    await Promise.all(handles.map((handle) => handle.unlisten()));
    return payloads;
  } finally {
    await Promise.all(clients.map(({ sql }) => sql.end()));
  }
}
