/**
 * Applications on real frameworks get the same results and errors through a URL start as directly, and
 * their server connections are reused.
 */

import { afterAll, beforeAll, describe, expect } from "bun:test";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import {
  findPython,
  type Need,
  ourBinary,
  Postgres,
  Scope,
  testNeeding,
} from "../cluster/harness/harness.ts";
import { serveUrls } from "../cluster/harness/url_start.ts";
import { rotatedRows } from "../runs.ts";
import { Application, type Command, expectedErrors } from "./frameworks/driver.ts";
import { compileJava } from "./java.ts";

const POOL_SIZE = 4;
const TIMEOUT_MS = 100_000;
const user = "web";
const password = "secret";

const pathOf = (name: string) => join(import.meta.dirname, "frameworks", name);

async function python(modules: string, file: string): Promise<Command> {
  const program = await findPython(modules);
  if (program === undefined) throw new Error(`no Python has ${modules}`);
  return [program, "-B", pathOf(file)];
}

type Framework = {
  readonly name: string;
  readonly needs: readonly Need[];
  readonly command: () => Promise<Command>;
  /** Whether the database has the trigger of history.sql. */
  readonly hasHistory?: boolean;
  /**
   * Requests that need a connection on which the tenant is undefined. Each can cost a login, because
   * the next tenant to get that connection defines it.
   */
  readonly needUndefinedTenant?: readonly string[];
};

const frameworks: readonly Framework[] = [
  {
    name: "Django",
    needs: ["django"],
    command: () => python("django, psycopg2", "django_app.py"),
    hasHistory: true,
    needUndefinedTenant: ["anonymous", "report"],
  },
  {
    name: "Spring with HikariCP",
    needs: ["pgjdbc", "Spring JDBC and HikariCP"],
    command: () =>
      compileJava(scope, pathOf("SpringApp.java"), [
        ...["spring3-beans", "spring3-core", "spring3-jdbc", "spring3-transaction"],
        ...["commons-logging", "HikariCP", "slf4j-api", "slf4j-nop"],
      ]),
  },
  {
    name: "ActiveRecord",
    needs: ["activerecord"],
    command: async () => ["ruby", pathOf("active_record_app.rb")],
  },
  {
    name: "SQLAlchemy on asyncpg",
    needs: ["sqlalchemy", "asyncpg"],
    command: () => python("sqlalchemy, asyncpg, greenlet", "sqlalchemy_app.py"),
  },
  {
    name: "postgres.js",
    needs: [],
    command: async () => ["node", pathOf("postgres_js_app.ts")],
  },
];

let scope: Scope;
let primary: Postgres;
let standby: Postgres;
let databaseCount = 0;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope, {
    settings: { log_connections: "on" },
    hba: ["host all all 127.0.0.1/32 scram-sha-256"],
  });
  await primary.createRole(user, password);
  standby = await primary.createStandby();
}, 300_000);
afterAll(() => scope.close());

async function createDatabase({ hasHistory }: Framework): Promise<string> {
  const database = `shop${++databaseCount}`;
  await primary.sql(`CREATE DATABASE ${database} OWNER ${user}`);
  const files = hasHistory ? ["schema.sql", "history.sql"] : ["schema.sql"];
  const scripts = files.map((file) => readFileSync(pathOf(file), "utf8"));
  await primary.sql([`SET ROLE ${user};`, ...scripts].join("\n"), database);
  await standby.catchUpWith(primary);
  return database;
}

/** Omits the logins of pgpool's periodic checks. */
function countLogins(server: Postgres, database: string): number {
  const login = new RegExp(`connection authorized: user=${user} database=${database}\\b.*`, "g");
  const isCheck = (line: string) => /application_name=(pgpool|health_check\d+)$/.test(line);
  return (server.log().match(login) ?? []).filter((line) => !isCheck(line)).length;
}

async function readContents({ hasHistory }: Framework, database: string) {
  // Concurrent clients get their IDs in any order.
  const read = (table: string) =>
    primary.sql(`SELECT to_jsonb(t) - 'id' AS row FROM ${table} t ORDER BY 1`, database);
  return { invoices: await read("invoices"), history: hasHistory ? await read("history") : [] };
}

async function runApplication(
  framework: Framework,
  command: Command,
  database: string,
  port: number,
) {
  await using application = new Application(command, {
    PGHOST: "127.0.0.1",
    PGPORT: String(port),
    PGUSER: user,
    PGPASSWORD: password,
    PGDATABASE: database,
  });
  await application.warmUp();
  const [onPrimary, onStandby] = [countLogins(primary, database), countLogins(standby, database)];
  const countCostly = () =>
    application.responses.filter(({ request }) =>
      framework.needUndefinedTenant?.includes(request.split(" ")[1] ?? ""),
    ).length;
  const costlyBefore = countCostly();
  await application.run();
  return {
    loginsMax: POOL_SIZE + countCostly() - costlyBefore,
    responses: application.responses,
    logins: {
      primary: countLogins(primary, database) - onPrimary,
      standby: countLogins(standby, database) - onStandby,
    },
    contents: await readContents(framework, database),
  };
}

async function runDirectly(framework: Framework) {
  const command = await framework.command();
  const database = await createDatabase(framework);
  return { command, ...(await runApplication(framework, command, database, primary.port)) };
}

async function runThroughPgpool(framework: Framework, command: Command, lazy: string) {
  const database = await createDatabase(framework);
  await using ownScope = new Scope();
  const { port } = await serveUrls(ownScope, {
    program: ourBinary()?.path ?? "",
    urls: [primary, standby].map(
      ({ host, port }) => `postgres://${user}:${password}@${host}:${port}/${database}`,
    ),
    settings: [`default_pool_size=${POOL_SIZE}`, `lazy_transactions=${lazy}`],
  });
  return await runApplication(framework, command, database, port);
}

for (const [index, framework] of frameworks.entries()) {
  const test = await testNeeding("dist/pgpool", "postgres", ...framework.needs);
  let directRun: ReturnType<typeof runDirectly> | undefined;
  const direct = () => (directRun ??= runDirectly(framework));

  describe(framework.name, () => {
    test(
      "fails only the invalid requests on a direct connection",
      async () => {
        const unexpected = (await direct()).responses.filter(({ request, result }) => {
          const [, name = ""] = request.split(" ");
          return /^error (\S+)/.exec(result)?.[1] !== expectedErrors[name];
        });
        expect(unexpected).toEqual([]);
      },
      TIMEOUT_MS,
    );

    for (const lazy of rotatedRows(["off", "on"], index)) {
      test(
        `works through pgpool with lazy_transactions = ${lazy}`,
        async () => {
          const expected = await direct();
          const actual = await runThroughPgpool(framework, expected.command, lazy);
          const differences = actual.responses
            .map((response, i) => ({ ...response, expected: expected.responses[i]?.result }))
            .filter(({ result, expected }) => result !== expected);
          const logins = `server logins after the warm-up: ${JSON.stringify(actual.logins)}`;
          expect(differences.slice(0, 5), `${differences.length} differ; ${logins}`).toEqual([]);
          expect(actual.contents).toEqual(expected.contents);
          expect(Math.max(...Object.values(actual.logins)), logins).toBeLessThanOrEqual(
            actual.loginsMax,
          );
        },
        TIMEOUT_MS,
      );
    }
  });
}
