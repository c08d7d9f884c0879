/** Password guessing delays only the guessing client. */
import { afterAll, beforeAll, describe, expect, test } from "bun:test";
import {
  type ErrorFields,
  eventually,
  freePort,
  Pgpool,
  Postgres,
  RawClient,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { runCommand } from "../harness/machine.ts";

let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["ann", "bob"]) await primary.createRole(user, "secret");
  await primary.setHba(["host all postgres all trust", "host all all all scram-sha-256"]);
}, 120_000);

afterAll(() => scope.close());

async function attempt(
  pgpool: Pgpool,
  password: string,
  target = pgpool.tcp,
): Promise<ErrorFields | undefined> {
  const client = await RawClient.connect(target);
  const { error } = await client.login({ user: "ann", database: "test", password });
  if (error === undefined) await client.terminate();
  else await client.closed();
  return error;
}

/** Who asks for the password, and where the clients' connections come from. */
const setups = {
  "pgpool, by pool_hba.conf": {
    hba: ["host all postgres all trust", "local all all scram-sha-256", "host all all all md5"],
    passwd: ["ann:secret", "bob:secret"],
  },
  "the server itself": {},
  "a server of shared connections": {
    passwd: ["ann:secret", "bob:secret"],
    config: { pool_mode: "transaction" },
  },
} as const;

describe.each(Object.keys(setups) as (keyof typeof setups)[])(
  "when %s requests the password",
  (kind) => {
    test("only the guessing client is delayed, and it holds no slot", async () => {
      await using own = new Scope();
      const httpPort = await freePort();
      const setup = setups[kind];
      const pgpool = await Pgpool.create(own, {
        ...setup,
        backends: [primary],
        config: {
          ...{ num_init_children: 3, login_delay_after: 2, login_delay_max: "1min" },
          ...{ http_port: httpPort, ...("config" in setup ? setup.config : {}) },
        },
      });
      const served = await RawClient.login(pgpool.tcp, {
        ...{ user: "ann", database: "test", password: "secret" },
      });
      // At once, since the later ones would wait: the next one now does so for a minute.
      const errors = await Promise.all(Array.from({ length: 12 }, () => attempt(pgpool, "wrong")));
      expect(errors.map((error) => error?.C)).toEqual(Array(12).fill("28P01"));
      await pgpool.logged(/logins of user "ann" from 127\.0\.0\.1 are now delayed/);
      const guesses = await Promise.all(
        Array.from({ length: 5 }, async () => {
          const client = await RawClient.connect(pgpool.tcp, 60_000);
          return {
            client,
            outcome: client.login({ user: "ann", database: "test", password: "no" }),
          };
        }),
      );
      const delays = () => pgpool.show("pool_login_delays");
      const waiters = (count: string) =>
        eventually(delays, (rows) => rows.some(({ waiting }) => waiting === count), {
          what: `${count} who wait`,
        });
      await waiters("5");
      expect(await delays()).toMatchObject([
        { username: "ann", client_host: "127.0.0.1", failed_logins: "12" },
      ]);
      const metrics = await (await fetch(`http://127.0.0.1:${httpPort}/metrics`)).text();
      expect(metrics).toContain("\npgpool_logins_delayed 5\n");

      // More than there are places: nobody waits for those who wait.
      expect(await served.rows("SELECT 1 AS one")).toEqual([{ one: "1" }]);
      await RawClient.session(
        pgpool.tcp,
        { user: "bob", database: "test", password: "secret" },
        async (bob) => expect(await bob.rows("SHOW pool_login_delays")).toEqual([]),
      );
      expect(await attempt(pgpool, "secret", { path: pgpool.socketPath })).toBeUndefined();

      for (const { client } of guesses) client.destroy();
      await waiters("0");
      await Promise.allSettled(guesses.map(({ outcome }) => outcome));
      await served.terminate();
    }, 60_000);
  },
);

const psqlTest = await testNeeding("psql");

psqlTest(
  "psql's first attempt without a password causes no delay",
  async () => {
    await using own = new Scope();
    const pgpool = await Pgpool.create(own, {
      backends: [primary],
      config: { login_delay_after: 1, login_delay_max: "1min" },
    });
    for (let i = 0; i < 3; i++) {
      const argv = ["psql", "-w", "-U", "ann", "-d", "test", "-c", "SELECT 1"] as const;
      const { stderr } = await runCommand([...argv], { env: { ...pgpool.env, PGPASSWORD: "" } });
      expect(stderr).toContain("no password supplied");
    }
    expect(await attempt(pgpool, "secret")).toBeUndefined();
    expect(pgpool.log()).not.toContain("delayed");
  },
  60_000,
);
