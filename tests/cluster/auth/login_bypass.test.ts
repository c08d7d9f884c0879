/**
 * Authentication bypasses known from other poolers. The server trusts pgpool, so pgpool's check is
 * the only one.
 */

import { afterAll, beforeAll, expect, test } from "bun:test";
import { encodeText } from "../../../core/wire/text.ts";
import { deriveScramKeys, formatVerifier } from "../../core/auth/passwords.ts";
import {
  cString,
  eventually,
  frame,
  int32s,
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  Scope,
  startupPacket,
} from "../harness/harness.ts";

const admin = "host all postgres all trust";
const methods = ["scram-sha-256", "md5", "password"] as const;

let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const user of ["alice", "checker"]) await primary.createRole(user, "secret");
  await primary.sql(`CREATE ROLE blank LOGIN;
    CREATE ROLE expired LOGIN PASSWORD 'secret' VALID UNTIL '2001-01-01';
    CREATE ROLE retired NOLOGIN PASSWORD 'secret'`);
  for (const database of ["postgres", "test"]) {
    await primary.sql("GRANT SELECT ON pg_authid TO checker", database);
  }
  await primary.setHba(["host all all all trust"]);
}, 120_000);

afterAll(() => scope.close());

type Attempt = {
  readonly user: string;
  readonly password: string;
  readonly parameters?: Readonly<Record<string, string>>;
};

const start = (own: Scope, options: Partial<PgpoolOptions>) =>
  Pgpool.create(own, {
    backends: [primary],
    ...options,
    config: { login_delay_max: 0, ...options.config },
  });

/** "in", or the SQLSTATE of the refusal. */
async function attempt(pgpool: Pgpool, login: Attempt): Promise<string | undefined> {
  const client = await RawClient.connect(pgpool.tcp);
  const { error } = await client.login({ database: "test", ...login });
  client.destroy();
  return error === undefined ? "in" : error.C;
}

/** What a careless program takes for the password of somebody who has none. */
const guesses = ["", "md5", "NULL", "null", "undefined", "SCRAM-SHA-256", "secret"];

test.each(methods)("%s: a role without a valid password cannot log in", async (method) => {
  await using own = new Scope();
  const pgpool = await start(own, {
    hba: [admin, `host all all all ${method}`],
    config: { auth_user: "checker" },
  });
  for (const user of ["blank", "expired", "retired", "nobody"]) {
    for (const password of guesses) {
      const said = await attempt(pgpool, { user, password });
      expect({ user, password, said }).toEqual({ user, password, said: "28P01" });
    }
  }
  expect(await attempt(pgpool, { user: "alice", password: "secret" })).toBe("in");
});

test.each(methods)("%s: an entry without a password allows no login", async (method) => {
  await using own = new Scope();
  const entries = [
    "blank:",
    "expired:TEXT",
    "retired:md5",
    "checker:SCRAM-SHA-256$",
    "alice:secret",
  ];
  const pgpool = await start(own, { hba: [admin, `host all all all ${method}`], passwd: entries });
  for (const user of ["blank", "expired", "retired", "checker"]) {
    for (const password of ["", "TEXT", "NULL"]) {
      const said = await attempt(pgpool, { user, password });
      expect({ user, password, said }).not.toMatchObject({ said: "in" });
    }
  }
  const alice = { user: "alice", password: "secret" };
  expect(await attempt(pgpool, alice)).toBe("in");
  await Bun.write(`${pgpool.dir}/pool_passwd`, "somebody:else\n");
  await eventually(
    () => attempt(pgpool, alice),
    (said) => said !== "in",
  );
  expect(await attempt(pgpool, { user: "alice", password: "" })).not.toBe("in");
});

test("a replication connection matches the rule for its user", async () => {
  await using own = new Scope();
  const pgpool = await start(own, {
    hba: [admin, "host all alice all scram-sha-256", "host all all all trust"],
    passwd: ["alice:secret"],
  });
  for (const replication of ["true", "database"]) {
    const login = { user: "alice", parameters: { replication } };
    for (const password of ["", "wrong"]) {
      expect(await attempt(pgpool, { ...login, password })).toBe("28P01");
    }
  }
});

test("neither a database owner nor a client controls what auth_query reads", async () => {
  await using own = new Scope();
  await primary.sql(`CREATE SCHEMA forged;
    CREATE TABLE forged.pg_authid AS SELECT rolname, 'forged'::text AS rolpassword, true AS rolcanlogin,
      NULL::timestamptz AS rolvaliduntil FROM pg_authid;
    GRANT USAGE ON SCHEMA forged TO PUBLIC;
    GRANT SELECT ON forged.pg_authid TO PUBLIC;
    ALTER DATABASE test SET search_path = forged, pg_catalog`);
  const pgpool = await start(own, {
    hba: [admin, "host all all all scram-sha-256"],
    config: { auth_user: "checker", auth_dbname: "" },
  });
  const chosen = [{}, { search_path: "forged, pg_catalog" }, { options: "-c search_path=forged" }];
  for (const parameters of chosen) {
    const login = { user: "alice", parameters };
    expect(await attempt(pgpool, { ...login, password: "forged" })).toBe("28P01");
    expect(await attempt(pgpool, { ...login, password: "secret" })).toBe("in");
  }
  await primary.sql("ALTER DATABASE test RESET search_path");
});

test("authentication requests do not reveal which users exist", async () => {
  await using own = new Scope();
  const salting = { salt: new Uint8Array(16).fill(7), iterations: 5000 };
  const keys = deriveScramKeys({ password: encodeText("secret"), ...salting });
  await primary.sql(`CREATE ROLE slow LOGIN PASSWORD '${formatVerifier({ ...salting, ...keys })}'`);
  const pgpool = await Pgpool.create(own, {
    backends: [primary],
    hba: [admin, "host all all all scram-sha-256"],
    config: { auth_user: "checker" },
  });
  expect(await attempt(pgpool, { user: "slow", password: "secret" })).toBe("in");
  const challenge = async (user: string) => {
    const client = await RawClient.connect(pgpool.tcp);
    client.send(startupPacket({ user, database: "test" }));
    await client.until("R");
    const first = Buffer.from("n,,n=,r=abcdefgh");
    client.send(frame("p", cString("SCRAM-SHA-256"), int32s(first.length), first));
    const response = (await client.next())?.body.toString("latin1") ?? "";
    client.destroy();
    return response.replace(/r=[^,]+/, "r").replace(/s=[^,]+/, ({ length }) => `s of ${length}`);
  };
  expect(await challenge("nobody")).toBe(await challenge("slow"));
});
