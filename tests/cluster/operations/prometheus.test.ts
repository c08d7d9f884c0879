/** Runs every query of the Grafana dashboard and the alert rules in a real Prometheus. */
import { expect } from "bun:test";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { productVersion } from "../../../core/base/version.ts";
import {
  eventually,
  freePort,
  mustRun,
  ourBinary,
  Pgpool,
  Postgres,
  RawClient,
  repositoryRoot,
  Scope,
  serverCertificate,
  superuser,
  testNeeding,
} from "../harness/harness.ts";
import { startPrometheus } from "../harness/prometheus.ts";

const test = await testNeeding("dist/pgpool", "postgres", "openssl", "pgbench", "prometheus");

type Queries = readonly { readonly expr: string }[];

const rulesPath = join(repositoryRoot, "samples/prometheus_alerts.yaml");
const { groups } = Bun.YAML.parse(readFileSync(rulesPath, "utf8")) as {
  groups: { rules: Queries }[];
};
const dashboard = JSON.parse(
  readFileSync(join(repositoryRoot, "samples/grafana_dashboard.json"), "utf8")
    .replaceAll("$instance", ".+")
    .replaceAll("$__rate_interval", "5m"),
) as { panels: { title: string; targets: Queries }[]; annotations: { list: Queries } };

const panelQuery = (title: string): string =>
  dashboard.panels.find((panel) => panel.title === title)?.targets[0]?.expr ?? "";

const queries = [
  ...dashboard.panels.flatMap(({ targets }) => targets.map(({ expr }) => expr)),
  ...dashboard.annotations.list.map(({ expr }) => expr),
  // With `bool`, a comparison also returns the series that are within the threshold.
  ...groups.flatMap(({ rules }) =>
    rules.map(({ expr }) => expr.replace(/ ([<>]|==) (?=[\d.e]+$)/, " $1 bool ")),
  ),
];

/** Enables each feature that a query depends on. */
async function startMonitoredCluster(scope: Scope) {
  const primary = await Postgres.create(scope);
  const standby = await primary.createStandby({ cluster_name: "standby" });
  const { key, cert } = await serverCertificate(scope);
  const httpPort = await freePort();
  const pgpool = await Pgpool.create(scope, {
    program: ourBinary(),
    backends: [primary, standby],
    files: { tokens: "0123456789abcdef\n", pgpool_node_id: "0" },
    config: {
      ...{ http_port: httpPort, http_listen_addresses: "*", http_read_only_token_file: "tokens" },
      ...{ ssl: true, ssl_key: key, ssl_cert: cert },
      ...{ pool_mode: "transaction", default_pool_size: 2 },
      ...{ health_check_period: 1, health_check_user: superuser, sr_check_period: 1 },
      ...{ backend_flag0: "ALLOW_TO_FAILOVER", backend_application_name1: "standby" },
      ...{ use_watchdog: true, hostname0: "127.0.0.1", wd_port0: await freePort() },
      // A watchdog needs two members. The second never starts, so half of the votes must suffice.
      ...{ hostname1: "127.0.0.1", wd_port1: await freePort(), pgpool_port1: await freePort() },
      enable_consensus_with_half_votes: true,
      workers: 2,
      wd_lifecheck_method: "external",
    },
  });
  const prometheus = await startPrometheus(scope, {
    global: { scrape_interval: "1s", evaluation_interval: "1s" },
    rule_files: [rulesPath],
    scrape_configs: [
      {
        job_name: "pgpool",
        scheme: "https",
        tls_config: { insecure_skip_verify: true },
        authorization: { credentials_file: join(pgpool.dir, "tokens") },
        static_configs: [{ targets: [`127.0.0.1:${httpPort}`] }],
      },
    ],
  });
  await pgpool.untilServing();
  return { primary, standby, pgpool, prometheus };
}

async function runLoad(pgpool: Pgpool): Promise<void> {
  const url = `postgres://${superuser}@127.0.0.1:${pgpool.port}/test`;
  const script = join(pgpool.dir, "load.sql");
  await Bun.write(script, "SELECT 1");
  await mustRun(["pgbench", "-n", "-c4", "-t250", "-f", script, url]);
  await pgpool.sql("DO 'BEGIN EXECUTE lower(''SET work_mem = 1024''); END'"); // causes an inspection
  await expect(
    RawClient.login(pgpool.tcp, { user: superuser, database: "missing" }),
  ).rejects.toThrow("missing");
}

test("every query returns data during load and a failover", async () => {
  await using scope = new Scope();
  const { primary, standby, pgpool, prometheus } = await startMonitoredCluster(scope);
  const valuesOf = async (expr: string) =>
    (await prometheus.query(expr)).map(({ value }) => Number(value[1]));
  async function until(expr: string, expected: readonly number[]): Promise<void> {
    await eventually(
      () => valuesOf(expr),
      (values) => Bun.deepEquals(values, expected),
      { deadlineMs: 30_000, what: expr },
    );
  }
  const alert = (name: string) => `count(ALERTS{alertname="${name}"}) or vector(0)`;
  const serverStates = `sort(${panelQuery("Servers")})`;
  const state = { down: 0, standby: 1, primary: 2 };

  await until(`pgpool_build_info{version="${productVersion}"}`, [1]);
  await until(panelQuery("SQL port"), [pgpool.port]);
  await until(serverStates, [state.standby, state.primary]);
  await runLoad(pgpool);
  await until("sum(pgpool_queries_total) >= bool 1000", [1]);
  await until('absent(ALERTS{severity="critical"})', [1]);

  pgpool.reload({ delay_threshold_by_time: 1000 });
  await until("group(pgpool_replication_delay_seconds)", [1]);

  await primary.stop("immediate");
  await until(alert("PgpoolNodeDown"), [1]);
  await until(alert("PgpoolNoPrimary"), [1]);
  await standby.promote();
  await until(alert("PgpoolPrimaryChanged"), [1]);
  await until(alert("PgpoolNoPrimary"), [0]);
  await until(serverStates, [state.down, state.primary]);

  // Search the whole run: some series end at the failover, and a scrape timeout hides all of them.
  for (const expr of queries) {
    await eventually(
      () => valuesOf(`min_over_time((${expr})[5m:500ms])`),
      (values) => values.some(Number.isFinite),
      { what: expr },
    );
  }
}, 300_000);
