/**
 * Group rules in pool_hba.conf. Role membership is looked up on a server and follows PostgreSQL's
 * rules.
 */
import { afterAll, beforeAll, expect } from "bun:test";
import {
  Pgpool,
  type PgpoolOptions,
  Postgres,
  RawClient,
  Scope,
  testNeeding,
} from "../harness/harness.ts";

const groupTest = await testNeeding("dist/pgpool", "postgres");

const admin = "host all postgres all trust";
/** Alice is staff through crew, which she does not inherit from; root is a superuser and in no group. */
const roles = [
  "CREATE ROLE staff",
  "CREATE ROLE crew IN ROLE staff",
  "CREATE ROLE alice LOGIN NOINHERIT IN ROLE crew",
  "CREATE ROLE bob LOGIN",
  "CREATE ROLE root LOGIN SUPERUSER",
  "CREATE ROLE test",
  "GRANT test TO bob",
  "CREATE ROLE checker LOGIN",
];
let scope: Scope;
let primary: Postgres;

beforeAll(async () => {
  scope = new Scope();
  primary = await Postgres.create(scope);
  for (const role of roles) await primary.sql(role, "postgres");
}, 300_000);

afterAll(() => scope.close());

const start = (own: Scope, hba: readonly string[], options: Partial<PgpoolOptions> = {}) =>
  Pgpool.create(own, {
    backends: [primary],
    hba: [admin, ...hba],
    config: { auth_user: "checker" },
    ...options,
  });

/** Those who get in. */
async function admitted(pgpool: Pgpool): Promise<readonly string[]> {
  const all: string[] = [];
  for (const user of ["alice", "bob", "root", "staff", "nobody"]) {
    const client = await RawClient.connect(pgpool.tcp);
    const { error } = await client.login({ user, database: "test" });
    client.destroy();
    if (error === undefined) all.push(user);
  }
  return all;
}

groupTest(
  "+group and samerole include indirect members and do not special-case superusers",
  async () => {
    await using own = new Scope();
    const group = await start(own, ["host all +staff all trust"]);
    expect(await admitted(group)).toEqual(["alice"]);
    const same = await start(own, ["host samerole all all trust"]);
    expect(await admitted(same)).toEqual(["bob"]);
    const rejected = await start(own, ["host all +staff all reject", "host all all all trust"]);
    expect(await admitted(rejected)).toEqual(["bob", "root"]);
    // A change counts at once, because nothing is remembered by default.
    await primary.sql("GRANT staff TO bob");
    expect(await admitted(group)).toEqual(["alice", "bob"]);
    await primary.sql("REVOKE staff FROM bob");
    expect(await admitted(group)).toEqual(["alice"]);
  },
);

groupTest("a failed membership lookup does not fall through to later rules", async () => {
  await using own = new Scope();
  const rules = ["host all +staff all reject", "host all all all trust"];
  const alone = await start(own, rules, { config: {} });
  await alone.logged(/cannot look up the members of "\+staff"/);
  expect(await admitted(alone)).toEqual([]);
  await alone.logged(/line 2 of pool_hba.conf requires a role lookup: auth_user is not set/);
  const wrong = await start(own, rules, { config: { auth_user: "stranger" } });
  expect(await admitted(wrong)).toEqual([]);
  await wrong.logged(/could not look up the roles of "alice" in database "postgres": .*stranger/);
});
