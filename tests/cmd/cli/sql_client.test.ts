/** The SQL client of our commands with servers that fail. */
import { expect, spyOn, test } from "bun:test";
import { SqlClient } from "../../../cmd/cli/sql_client.ts";
import { tlsFromEnvironment } from "../../../cmd/cli/sql_tls.ts";
import { Scope } from "../../cluster/harness/machine.ts";
import { MockPostgres, type MockScript } from "../../cluster/harness/mock_postgres.ts";
import { frame, int32s } from "../../cluster/harness/raw_peer.ts";

const login = { user: "app", database: "appdb" };

async function withServer(script: MockScript, use: (server: MockPostgres) => Promise<void>) {
  await using scope = new Scope();
  await use(await MockPostgres.create(scope, script));
}

test("a server that closes the connection at the login is an error immediately", async () => {
  await withServer({ onConnect: async () => {} }, async (server) => {
    const attempt = SqlClient.connect(server, login);
    await expect(attempt).rejects.toThrow("the server closed the connection");
    expect(server.sessions).toHaveLength(1);
  });
});

test("login to an unresponsive server times out", async () => {
  const { setTimeout: start } = globalThis;
  const hurried = ((task: () => void, ms?: number) =>
    start(task, ms === 10_000 ? 20 : ms)) as typeof setTimeout;
  using _clock = spyOn(globalThis, "setTimeout").mockImplementation(hurried);
  const { promise: closed, resolve } = Promise.withResolvers<void>();
  const onConnect: MockScript["onConnect"] = async (session) => {
    await session.startup();
    await session.next().finally(resolve); // ends when the client has closed the connection
  };
  await withServer({ onConnect }, async (server) => {
    await expect(SqlClient.connect(server, login)).rejects.toThrow("the server did not respond");
    await closed;
  });
});

test("a server that asks for a password is rejected when there is none", async () => {
  const onLogin: MockScript["onLogin"] = async (session) => {
    session.send(frame("R", int32s(3)));
    await session.next();
  };
  await withServer({ onLogin }, async (server) => {
    const attempt = SqlClient.connect(server, login);
    await expect(attempt).rejects.toMatchObject({ sqlstate: "28000" });
  });
});

test("a session that is terminated is not opened again", async () => {
  const onQuery: MockScript["onQuery"] = async (session, sql) => {
    if (sql === "") return "as usual";
    session.error("FATAL", "57P01", "terminating connection due to administrator command");
    session.end();
    return "done";
  };
  await withServer({ onQuery }, async (server) => {
    const client = await SqlClient.connect(server, login);
    await expect(client.query("SELECT 1")).rejects.toThrow("due to administrator command");
    await expect(client.query("SELECT 1")).rejects.toThrow("the server closed the connection");
    expect(server.sessions).toHaveLength(1);
  });
});

test("a server without TLS is accepted by prefer, but not by require", async () => {
  await withServer({}, async ({ host, port }) => {
    const connect = (mode: string) =>
      SqlClient.connect({ host, port, tls: tlsFromEnvironment({ PGSSLMODE: mode }) }, login);
    await expect(connect("require")).rejects.toThrow("the server does not support TLS");
    const client = await connect("prefer");
    expect(await client.value("SELECT 1")).toBe("1");
    client.close();
  });
});

test("libpq's variables do not affect the login", async () => {
  const variables = { PGPORT: "1,2", PGCHANNELBINDING: "require", PGREQUIREAUTH: "md5" };
  await withServer({}, async (server) => {
    for (const [name, value] of Object.entries(variables)) process.env[name] = value;
    try {
      (await SqlClient.connect(server, login)).close();
    } finally {
      for (const name of Object.keys(variables)) delete process.env[name];
    }
    expect(server.sessions).toHaveLength(1);
  });
});

test("queryOnce sends only its query", async () => {
  await withServer({}, async (server) => {
    expect((await SqlClient.queryOnce(server, login, "SELECT 1")).rows).toEqual([["1"]]);
    expect(server.sessions.map(({ queries }) => queries)).toEqual([["SELECT 1"]]);
  });
});
