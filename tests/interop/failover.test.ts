/**
 * Clients of each driver work, are idle during a failover, and work again on the same connections. They get what
 * PostgreSQL answers without pgpool and without a failover.
 */

import { expect } from "bun:test";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { healthCheckConfig, withDiagnostics } from "../cluster/harness/failover_fixture.ts";
import { findPython, Scope, testNeeding } from "../cluster/harness/harness.ts";
import { compileJava } from "./java.ts";
import { type Route, routeEnv, startRoute, startServers } from "./topology.ts";

const schema = `CREATE ROLE app;
  CREATE TYPE mood AS ENUM ('glad');
  CREATE SCHEMA tenant AUTHORIZATION app
    CREATE TABLE visits (n int, mood public.mood)
    CREATE VIEW place AS SELECT current_user AS who, current_setting('application_name') AS program`;

const path = (name: string) => join(import.meta.dirname, "failover", name);

type Command = readonly [string, ...string[]];
/** Lets a program work once, and returns what it has printed. */
type Round = () => Promise<readonly string[]>;

/** The program works for each line of its input, and then prints `idle`. */
function start(scope: Scope, [program, ...words]: Command, route: Route): Round {
  const { PATH } = process.env;
  const env = { PATH, ...routeEnv(route), PYTHONDONTWRITEBYTECODE: "1" };
  const child = spawn(program, words, { env, stdio: ["pipe", "pipe", "inherit"] });
  const ended = once(child, "close");
  scope.defer(async () => {
    child.kill();
    await ended;
  });
  const output = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  return async () => {
    child.stdin.write("work\n");
    const lines: string[] = [];
    for (;;) {
      const { done, value } = await output.next();
      if (done) throw new Error(`${words.at(-1)} has failed ${route.name}:\n${lines.join("\n")}`);
      if (value === "idle") return lines;
      lines.push(value);
    }
  };
}

const driversTest = await testNeeding("pgjdbc", "psycopg", "asyncpg", "sqlalchemy");

driversTest(
  "idle clients of all drivers notice no failover, in both pool modes",
  async () => {
    await using scope = new Scope();
    const [{ primary, standby }, java, python = "python3"] = await Promise.all([
      startServers(scope),
      compileJava(scope, path("JdbcClients.java")),
      findPython("psycopg, asyncpg, sqlalchemy"),
    ]);
    await primary.sql(schema);
    const route = (name: string, weights: readonly number[], pool_mode: string) =>
      startRoute(scope, name, [primary, standby], weights, { ...healthCheckConfig(2), pool_mode });
    const proxied = await Promise.all([
      route("reading from the primary", [1, 0], "session"),
      route("reading from the standby", [0, 1], "session"),
      route("sharing connections", [0, 1], "transaction"),
    ]);
    const commands: readonly Command[] = [
      java,
      [python, path("python_clients.py")],
      [process.execPath, path("js_clients.ts")],
    ];
    const clientsOn = (route: Route, owner = scope): Round => {
      const programs = commands.map((command) => start(owner, command, route));
      return async () => (await Promise.all(programs.map((work) => work()))).flat();
    };

    await using beforeFailover = new Scope();
    const direct = clientsOn({ name: "directly", port: primary.port }, beforeFailover);
    const [before, after] = [await direct(), await direct()];
    await beforeFailover.close();
    expect(after.length).toBeGreaterThan(30);

    const clients = proxied.map((route) => ({ ...route, work: clientsOn(route) }));
    const expectAll = (expected: readonly string[]) =>
      Promise.all(
        clients.map(({ name, pgpool, work }) =>
          withDiagnostics([pgpool], async () =>
            expect([name, ...(await work())]).toEqual([name, ...expected]),
          ),
        ),
      );
    await expectAll(before);
    await primary.stop();
    await standby.promote();
    for (const { pgpool } of clients) await pgpool.logged(/set new primary node: 1/, 30_000);
    await expectAll(after);
  },
  60_000,
);
