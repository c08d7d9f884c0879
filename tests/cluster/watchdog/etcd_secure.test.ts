/**
 * Three pgpools on an etcd with TLS, client certificates, users and one unreachable endpoint. Also
 * tests errors for invalid credentials.
 */
import { afterAll, beforeAll, expect, test } from "bun:test";
import { join } from "node:path";
import { etcdOf } from "../../../cmd/server/watchdog/connections.ts";
import type { Config } from "../../../core/config/schema.ts";
import { EtcdClient } from "../../../watchdog/etcd/client.ts";
import type { ServerCertificate } from "../harness/certificate.ts";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import { EtcdMembers, manualOf } from "../harness/etcd.ts";
import { statuses } from "../harness/failover_fixture.ts";
import {
  eventually,
  freePort,
  MockPostgres,
  missing,
  mustRun,
  runCommand,
  Scope,
  testNeeding,
} from "../harness/harness.ts";
import { WatchdogCluster } from "../harness/watchdog_cluster.ts";

const needed = ["dist/pgpool", "etcd", "openssl"] as const;
const clusterTest = await testNeeding(...needed);
const isPossible = (await missing(...needed)).length === 0;

type Settings = Pick<Config, Extract<keyof Config, `wd_etcd_${string}`>>;

let scope: Scope;
let etcd: EtcdMembers;
let settings: Settings;
let named: ServerCertificate;
let others: { readonly ca: string; readonly cert: string; readonly key: string };

beforeAll(async () => {
  scope = new Scope();
  if (!isPossible) return;
  const ca = await CertificateAuthority.create(scope, "etcd");
  const stranger = await CertificateAuthority.create(scope, "somebody else");
  const server = await ca.issue("etcd");
  const own = await ca.issue("");
  named = await ca.issue("a pgpool");
  others = { ca: stranger.cert, ...(await stranger.issue("")) };
  etcd = await EtcdMembers.startQuick(scope, undefined, { ...server, ca: ca.cert });
  // etcdctl asks for a password by itself; the first user is the one who may do everything.
  for (const words of ["user add root:root-secret", "user grant-role root root"]) {
    expect(await etcd.ctl(...words.split(" "))).toMatchObject({ code: 0 });
  }
  const script = manualOf("etcd authentication and TLS", "sh");
  await mustRun(["sh", "-ec", script], { env: etcd.ctlEnv });
  expect(await etcd.ctl("auth", "enable")).toMatchObject({ code: 0 });
  const nobody = `https://127.0.0.1:${await freePort()}`;
  settings = {
    wd_etcd_endpoints: [nobody, ...etcd.endpoints.split(",")],
    wd_etcd_prefix: "/pgpool/",
    // It outlasts an election of etcd and a new login on a busy machine.
    wd_etcd_lease: 15,
    wd_etcd_user: "pgpool",
    wd_etcd_password: "etcd-secret",
    wd_etcd_ca_cert: ca.cert,
    wd_etcd_cert: own.cert,
    wd_etcd_key: own.key,
  };
}, 120_000);
afterAll(() => scope.close());

clusterTest(
  "three pgpools agree there, also after a change to its users, and when a member dies",
  async () => {
    const backends = [await MockPostgres.create(scope), await MockPostgres.create(scope)];
    const cluster = await WatchdogCluster.create(scope, {
      backends,
      config: {
        backend_clustering_mode: "raw",
        wd_store: "etcd",
        ...settings,
        wd_etcd_endpoints: settings.wd_etcd_endpoints.join(","),
      },
    });
    const untilSeen = (wanted: string) =>
      eventually(
        () => Promise.all(cluster.nodes.map(({ pgpool }) => statuses(pgpool))),
        (seen) => seen.every((each) => each === wanted),
        { deadlineMs: 60_000, what: `all to see ${wanted}` },
      );
    await cluster.withDiagnostics(async () => {
      await cluster.start();
      const leader = await cluster.untilAgreed();
      // The token of each pgpool is older than this.
      const added = await etcd.ctl("--user=root:root-secret", "user", "add", "another:one");
      expect(added).toMatchObject({ code: 0 });
      const order = (word: string) => cluster.pgpool(0).pcp([word, "-n", "1"]);
      expect(await order("detach_node")).toMatchObject({ code: 0, stderr: "" });
      await untilSeen("up down");
      await etcd.kill(0);
      expect(await order("attach_node")).toMatchObject({ code: 0, stderr: "" });
      await untilSeen("up up");
      expect((await cluster.untilAgreed()).id).toBe(leader.id);
      for (const { pgpool } of cluster.nodes) expect(pgpool.log()).not.toContain("is lost");
      etcd.launch(0);
      await etcd.untilHealthy();

      const check = () => {
        const { program, configPath } = cluster.pgpool(0);
        return runCommand([program.path, "check", "--connect", "-f", configPath]);
      };
      const { stdout, stderr } = await check();
      const [dead = "", ...living] = settings.wd_etcd_endpoints;
      expect(stdout + stderr).toContain(`could not query etcd at ${dead}`);
      for (const each of living) expect(stdout + stderr).toContain(`connected to etcd at ${each}`);
    });
  },
  180_000,
);

const refusals: readonly [string, () => Partial<Settings>, RegExp][] = [
  ["a wrong password", () => ({ wd_etcd_password: "guess" }), /invalid user ID or password/],
  ["an unknown user", () => ({ wd_etcd_user: "nobody" }), /invalid user ID or password/],
  ["no user", () => ({ wd_etcd_user: "" }), /user name is empty|permission denied/],
  ["keys that are not its own", () => ({ wd_etcd_prefix: "/other/" }), /permission denied/],
  ["another authority", () => ({ wd_etcd_ca_cert: others.ca }), /certificate/i],
  [
    "a certificate of another authority",
    () => ({ wd_etcd_cert: others.cert, wd_etcd_key: others.key }),
    /check that it accepts wd_etcd_cert/,
  ],
  [
    "a certificate with a name",
    () => ({ wd_etcd_cert: named.cert, wd_etcd_key: named.key }),
    /CommonName/,
  ],
  [
    "no certificate",
    () => ({ wd_etcd_cert: "", wd_etcd_key: "" }),
    /check that it accepts wd_etcd_cert/,
  ],
];

(isPossible ? test : test.skip).each(refusals)(
  "%s is refused, and the reason says so",
  async (_, changed, why) => {
    const endpoints = { wd_etcd_endpoints: etcd.endpoints.split(",") };
    const config = { ...settings, ...endpoints, ...changed() } as Config;
    const client = new EtcdClient(etcdOf(config, (name) => join("/", name)));
    // A busy etcd may be too slow to say it at first.
    await eventually(
      () => client.send({ kind: "write", conditions: [], changes: [] }),
      (response) => response.kind === "failed" && why.test(response.why),
      { deadlineMs: 30_000, what: `to be told ${why}` },
    );
  },
  100_000,
);
