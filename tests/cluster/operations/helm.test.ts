/** The Helm chart: its values, a real API server, and its pods as local processes behind HAProxy. */
import { afterAll, describe, expect } from "bun:test";
import { cpSync, readFileSync, writeFileSync } from "node:fs";
import { connect } from "node:net";
import { join } from "node:path";
import { text as readText } from "node:stream/consumers";
import { CertificateAuthority } from "../harness/certificate_authority.ts";
import {
  cancelRequest,
  eventually,
  findProgram,
  freePort,
  Postgres,
  pause,
  processTree,
  RawClient,
  repositoryRoot,
  Scope,
  type Target,
  testNeeding,
} from "../harness/harness.ts";
import { helm, startControlPlane } from "../harness/kubernetes.ts";
import {
  type LocalPod,
  type Manifest,
  type PodPorts,
  podPorts,
  startPod,
} from "../harness/local_pod.ts";

const test = await testNeeding(
  "kubernetes (conda-forge)",
  "dist/pgpool",
  "postgres",
  "haproxy",
  "openssl",
);
const chart = join(repositoryRoot, "samples/helm/pgpool");
const scope = new Scope();
afterAll(() => scope.close());

const password = "s3cret$(HOME)";
const login = { user: "app", database: "test", password };
const allOptions = {
  database: { standbys: ["db-ro", "[::1]:5433"], endpoints: true, caSecretName: "ca" },
  usersSecretName: "users",
  tls: { secretName: "tls", required: true },
  metrics: { enabled: true, tokenSecretName: "metrics" },
  parameters: {
    delay_threshold: 10_000_000,
    log_line_prefix: "$(HOME) $$ ",
    disable_load_balance_on_write: false,
  },
  imagePullSecrets: [{ name: "registry" }],
  nodeSelector: { disk: "ssd" },
  tolerations: [{ key: "database", operator: "Exists" }],
  priorityClassName: "high",
  podLabels: { team: "data" },
  podAnnotations: { owner: "data" },
  service: { annotations: { owner: "data" } },
};
const monitored = {
  ...allOptions,
  metrics: { ...allOptions.metrics, podMonitor: { enabled: true }, alerts: { enabled: true } },
};
const digest = `sha256:${"0123456789abcdef".repeat(4)}`;
/** The README's example of a sidecar. */
const cloudSql = Bun.YAML.parse(
  /```yaml\n(serviceAccount:.*?)```/s.exec(readFileSync(join(chart, "README.md"), "utf8"))?.[1] ??
    "",
) as { serviceAccount: { annotations: object }; sidecars: [object] };
const writableRoot = { allowPrivilegeEscalation: false, capabilities: { drop: ["ALL"] } };
const cloudOptions = {
  ...cloudSql,
  image: { tag: "ignored", digest },
  tls: { secretName: "tls" },
  service: { type: "LoadBalancer", loadBalancerSourceRanges: ["10.0.0.0/8", "2001:db8::/32"] },
  initContainers: [{ name: "migrate", image: "migrate", securityContext: writableRoot }],
  extraContainers: [{ name: "logs", image: "logs" }],
};

const exposed = { service: { type: "NodePort" }, tls: { secretName: "tls" } };

const template = (values: object) =>
  helm(scope, ["template", "shop", chart, "--kube-version=1.28.0"], { values });

async function render(values: object): Promise<Manifest[]> {
  const { code, stdout, stderr } = await template(values);
  if (code !== 0) throw new Error(stderr);
  return Bun.YAML.parse(stdout) as Manifest[];
}

describe("values", () => {
  test("helm lint passes with the defaults and with all options", async () => {
    for (const values of [{}, monitored, cloudOptions]) {
      const args = ["lint", "--strict", chart, "--kube-version=1.29.0"];
      expect(await helm(scope, args, { values })).toMatchObject({ code: 0 });
    }
  });

  test("the default image is not older than this version", async () => {
    const { appVersion } = Bun.YAML.parse(readFileSync(join(chart, "Chart.yaml"), "utf8")) as {
      appVersion: string;
    };
    const { version } = await Bun.file(join(repositoryRoot, "package.json")).json();
    expect(Bun.semver.order(appVersion, version)).not.toBe(-1);
  });

  test("the alerts are those of prometheus_alerts.yaml", async () => {
    const rules = readFileSync(join(repositoryRoot, "samples/prometheus_alerts.yaml"), "utf8");
    const rendered = (await render(monitored)).find(({ kind }) => kind === "PrometheusRule");
    expect<unknown>(rendered?.spec).toEqual(Bun.YAML.parse(rules));
  });

  test("an exposed Service requires TLS from clients, unless plaintext is allowed", async () => {
    const hba = "hostnossl all all all reject # first\nhostssl all all all md5";
    for (const [values, rule] of [
      [exposed, "hostssl all"],
      [{ ...exposed, hba }, hba],
      [{ service: { type: "LoadBalancer", allowPlaintext: true } }, "host all"],
    ] as const) {
      const files = (await render(values)).find(({ kind }) => kind === "ConfigMap")?.data;
      expect(files?.["pool_hba.conf"]).toStartWith(rule);
    }
  });

  test("pods that choose the primary have a persistent volume", async () => {
    for (const [values, isPersistent] of [
      [{}, false],
      [{ database: { standbys: ["db-1.db"] } }, true],
      [{ database: { standbys: ["db-1.db"] }, persistence: { enabled: false } }, false],
      [{ database: { standbys: ["replica"], endpoints: true } }, false],
      [{ database: { standbys: ["db-ro.shop:5432"] } }, false],
    ] as const) {
      const { stdout } = await template(values);
      expect(stdout.includes("volumeClaimTemplates")).toBe(isPersistent);
      expect(stdout.includes("name: work, emptyDir")).toBe(!isPersistent);
    }
  });

  test("no Secret is mounted with subPath, which the kubelet does not update", async () => {
    expect((await template(monitored)).stdout).not.toContain("subPath");
  });

  test("invalid values are rejected with the cause", async () => {
    for (const [values, cause] of [
      [{ replicas: 3 }, "replicas"],
      [{ database: { standbys: ["app:secret@db2"] } }, "standbys"],
      [{ parameters: { sr_check_password: "secret" } }, "visible in the pod spec"],
      [{ parameters: { port: 6432 } }, "parameters.port is set by the chart"],
      [{ parameters: { failover_method: "promote" } }, "could promote two standbys"],
      [{ metrics: { enabled: true } }, "requires tls.secretName and metrics.tokenSecretName"],
      [{ tls: { required: true } }, "requires tls.secretName"],
      [{ service: { type: "LoadBalancer" } }, "set service.allowPlaintext"],
      [{ service: { type: "NodePort" } }, "NodePort requires tls.secretName"],
      [{ ...exposed, hba: "hostssl a a all md5\n host all all all md5" }, "requires hostssl lines"],
      [{ ...exposed, parameters: { enable_pool_hba: false } }, "enforces TLS"],
      [{ image: { digest: "0123abcd" } }, "digest"],
      [{ serviceAccount: { annotations: { a: "b" } } }, "requires serviceAccount.create"],
      [{ service: { loadBalancerSourceRanges: ["10.0.0.0/8"] } }, "requires service.type"],
      [{ service: { type: "LoadBalancer", loadBalancerSourceRanges: ["10.0.0.1"] } }, "pattern"],
      [{ initContainers: [{ name: "migrate" }] }, "image"],
      [{ sidecars: cloudSql.sidecars }, "requires Kubernetes 1.29"],
    ] as const)
      expect(await template(values)).toMatchObject({
        code: 1,
        stderr: expect.stringContaining(cause),
      });
  });
});

let controlPlane: ReturnType<typeof startControlPlane> | undefined;

/** A namespace that enforces the restricted Pod Security Standard, for a release named shop. */
async function createNamespace(own: Scope, name: string) {
  controlPlane ??= startControlPlane(own);
  const { kubeconfig, request } = await controlPlane;
  const labels = {
    "pod-security.kubernetes.io/enforce": "restricted",
    "pod-security.kubernetes.io/warn": "restricted",
  };
  await request("/api/v1/namespaces", { metadata: { name, labels } });
  const get = async (path: string, api = "api/v1") =>
    JSON.parse(await request(`/${api}/namespaces/${name}/${path}`));
  const install = async (values: object, from = chart, ...flags: string[]) => {
    const args = ["upgrade", "--install", "shop", from, `--namespace=${name}`, ...flags];
    const result = await helm(own, args, { values, kubeconfig });
    expect(result).toMatchObject({ code: 0 });
    expect(result.stderr).not.toMatch(/unknown field|PodSecurity/);
  };
  const pods = async (count: number) => {
    const list = await eventually(
      () => get("pods"),
      ({ items }) => items.length === count,
      { deadlineMs: 60_000 },
    );
    return list.items;
  };
  return { get, install, pods };
}

describe("an API server", () => {
  const own = new Scope();
  afterAll(() => own.close());

  test("admits the pods as restricted, with the IDs and names in [peers]", async () => {
    const { get, install, pods } = await createNamespace(own, "shop");
    await install({});
    const { data } = await get("configmaps/shop-pgpool");
    const budget = await get("poddisruptionbudgets/shop-pgpool", "apis/policy/v1");
    for (const { metadata, spec } of await pods(2)) {
      const id = metadata.labels["apps.kubernetes.io/pod-index"];
      expect(data["pools.ini"]).toContain(
        `\n${id} = host=${spec.hostname}.${spec.subdomain} port=9999`,
      );
      const headless = (await get(`services/${spec.subdomain}`)).spec;
      expect(headless).toMatchObject({ clusterIP: "None", publishNotReadyAddresses: true });
      const service = (await get("services/shop-pgpool")).spec;
      for (const selector of [
        headless.selector,
        service.selector,
        budget.spec.selector.matchLabels,
      ])
        expect(metadata.labels).toMatchObject(selector);
      expect(spec.containers[0].securityContext.readOnlyRootFilesystem).toBe(true);
    }

    // A changed ConfigMap would restart the pods.
    await install({ replicaCount: 3 });
    await pods(3);
    expect((await get("configmaps/shop-pgpool")).data).toEqual(data);
    await install(allOptions);
    await expect(install({ database: { standbys: ["db-1"] } })).rejects.toThrow("--cascade=orphan");
  }, 300_000);

  test("admits the pods' volume claims", async () => {
    const { install, pods } = await createNamespace(own, "volumes");
    const values = { database: { standbys: ["db-1"] } };
    await install(values);
    const [{ spec }] = await pods(2);
    expect(spec.volumes[0]).toMatchObject({ name: "work", persistentVolumeClaim: {} });
    await install({ ...values, replicaCount: 3 });
  }, 300_000);

  test("admits a service account, more containers, a digest and source ranges", async () => {
    const { get, install, pods } = await createNamespace(own, "cloud");
    await install(cloudOptions);
    const [{ spec }] = await pods(2);
    const securityContext = { ...writableRoot, readOnlyRootFilesystem: true };
    expect(spec).toMatchObject({
      serviceAccountName: "shop-pgpool",
      automountServiceAccountToken: false,
      initContainers: [
        { ...cloudSql.sidecars[0], restartPolicy: "Always", securityContext },
        { name: "migrate" },
      ],
      containers: [
        { name: "pgpool", image: `pgpool@${digest}` },
        { name: "logs", securityContext },
      ],
    });
    expect(spec.initContainers[1].restartPolicy).toBeUndefined();
    expect(spec.initContainers[1].securityContext).toEqual(writableRoot);
    const account = await get("serviceaccounts/shop-pgpool");
    expect(account.metadata.annotations).toMatchObject(cloudSql.serviceAccount.annotations);
    expect((await get("services/shop-pgpool")).spec).toMatchObject(cloudOptions.service);

    await install({ serviceAccount: { name: "existing", automountToken: true } });
    expect(
      (await get("statefulsets/shop-pgpool", "apis/apps/v1")).spec.template.spec,
    ).toMatchObject({
      serviceAccountName: "existing",
      automountServiceAccountToken: true,
    });
    expect((await get("serviceaccounts")).items).toMatchObject([{ metadata: { name: "default" } }]);
  }, 300_000);

  test("upgrades a release with the values of 0.5.0, which keeps its service account", async () => {
    const { get, install, pods } = await createNamespace(own, "upgrade");
    const old = join(own.dir, "chart");
    cpSync(chart, old, { recursive: true, dereference: true });
    cpSync(join(import.meta.dir, "helm_values_0.5.0.yaml"), join(old, "values.yaml"));
    await install({}, old);
    expect((await pods(2))[0].spec.serviceAccountName).toBe("default");
    const statefulSet = async () => (await get("statefulsets/shop-pgpool", "apis/apps/v1")).spec;
    const before = await statefulSet();
    await install({}, chart, "--reuse-values");
    expect(await statefulSet()).toEqual(before);
    await install({ serviceAccount: { create: true } }, chart, "--reuse-values");
    expect((await statefulSet()).template.spec.serviceAccountName).toBe("shop-pgpool");
    await install({ serviceAccount: { create: false } }, chart, "--reuse-values");
    expect(await statefulSet()).toEqual(before);
  }, 300_000);
});

let sharedPrimary: ReturnType<typeof createPrimary> | undefined;

async function createPrimary() {
  const ca = await CertificateAuthority.create(scope, "ca");
  const certificate = await ca.issue("localhost");
  const primary = await Postgres.create(scope, {
    settings: { ssl: "on", ssl_cert_file: certificate.cert, ssl_key_file: certificate.key },
    hba: ["host test app,report 127.0.0.1/32 scram-sha-256"],
  });
  await primary.createRole("app", password);
  await primary.createRole("report", "other");
  await primary.sql("CREATE TABLE orders (id int); GRANT ALL ON orders TO app");
  const url = `postgres://app:${encodeURIComponent(password)}@127.0.0.1:${primary.port}/test\n`;
  return { primary, ca, certificate, secrets: { "pgpool-database": { url } } };
}

function database() {
  sharedPrimary ??= createPrimary();
  return sharedPrimary;
}

/** HAProxy in place of the Service. As in Kubernetes, it does not retry on another pod. */
async function startService(addresses: readonly PodPorts[]) {
  const [port, adminPort] = [await freePort(), await freePort()];
  const path = join(scope.dir, "haproxy.cfg");
  const lines = [
    ...["global", "maxconn 100", `stats socket 127.0.0.1:${adminPort} level admin`],
    ...["listen pgpool", "mode tcp", `bind 127.0.0.1:${port}`, "balance roundrobin", "retries 0"],
    ...["timeout connect 5m", "timeout client 5m", "timeout server 5m"],
    ...addresses.map(({ postgres }, index) => `server pod${index + 1} 127.0.0.1:${postgres}`),
  ];
  writeFileSync(path, `${lines.join("\n")}\n`);
  const argv = [findProgram("haproxy") ?? "", "-db", "-f", path] as const;
  const haproxy = scope.start({ name: "haproxy", argv, logPath: `${path}.log` });
  scope.defer(async () => void (await haproxy.stop("SIGTERM"))); // SIGQUIT does not stop HAProxy
  const command = (line: string) => {
    const socket = connect(adminPort, "127.0.0.1");
    socket.write(`${line}\n`);
    return readText(socket);
  };
  await haproxy.untilReady(async () => (await command("show info")).includes("Uptime"));
  return {
    target: { host: "127.0.0.1", port },
    async setEndpoint(ordinal: number, state: "ready" | "drain") {
      expect((await command(`set server pgpool/pod${ordinal} state ${state}`)).trim()).toBe("");
    },
  };
}

/** Each transaction inserts its ID twice. */
class TransactionLoad {
  readonly committed: number[] = [];
  readonly failures: string[] = [];
  /** How often the persistent client was disconnected between transactions. */
  reconnects = 0;
  #shortSessions = 0;
  #persistentCommits = 0;
  #nextId = 1;
  #isStopping = false;
  readonly #clients: Promise<void>[];

  constructor(target: Target) {
    const connect = () => RawClient.login(target, login, 90_000);
    const shortSession = async () => {
      await (await connect()).during(async (client) => {
        await client.rows("BEGIN");
        await this.#finishTransaction(client);
      });
      this.#shortSessions++;
    };
    const persistentSession = async () => {
      const client = await connect();
      try {
        while (!this.#isStopping) {
          const { errors, status } = await client.query("BEGIN");
          if (status === undefined && errors.every(({ C }) => C === "57P01")) {
            this.reconnects++;
            return;
          }
          await this.#finishTransaction(client);
          this.#persistentCommits++;
          await pause(10);
        }
      } finally {
        client.destroy();
      }
    };
    this.#clients = [shortSession, persistentSession].map((session) => this.#repeat(session));
  }

  async #repeat(session: () => Promise<void>): Promise<void> {
    while (!this.#isStopping) {
      await session().catch((error) => this.failures.push(String(error)));
      await pause(20);
    }
  }

  async #finishTransaction(client: RawClient): Promise<void> {
    const id = this.#nextId++;
    const insert = `INSERT INTO orders VALUES (${id})`;
    for (const sql of [insert, insert, "COMMIT"]) await client.rows(sql);
    this.committed.push(id);
  }

  /** Resolves when each client has finished its current transaction and the next one. */
  async untilProgress(): Promise<void> {
    const [short, persistent] = [this.#shortSessions + 2, this.#persistentCommits + 2];
    const isDone = () => this.#shortSessions >= short && this.#persistentCommits >= persistent;
    await eventually(isDone, Boolean, { deadlineMs: 30_000 });
  }

  async stop(): Promise<void> {
    this.#isStopping = true;
    await Promise.all(this.#clients);
  }
}

test("a pod with a misspelled parameter exits and logs the name", async () => {
  const manifests = await render({ parameters: { default_pool_siz: 7 } });
  const { secrets } = await database();
  const pod = startPod(scope, { manifests, secrets, ordinal: 1, addresses: [await podPorts()] });
  await expect(pod).rejects.toThrow(/FATAL: {2}unrecognized .* "default_pool_siz"/);
});

test("a rolling update fails no transaction, and cancel requests reach the right pod", async () => {
  const { primary, secrets } = await database();
  const addresses = [await podPorts(), await podPorts()];
  // The test waits for the Service itself, instead of relying on a delay.
  const shutdown = { delaySeconds: 0, timeoutSeconds: 170 };
  const before = await render({ shutdown });
  const after = await render({ shutdown, parameters: { default_pool_size: 7 } });
  const start = (manifests: Manifest[], ordinal: number) =>
    startPod(scope, { manifests, secrets, ordinal, addresses });
  const pods = [await start(before, 1), await start(before, 2)];
  const service = await startService(addresses);
  const show = (target: Target, name: string) =>
    RawClient.session(
      target,
      login,
      async (client) => (await client.query(`PGPOOL SHOW ${name}`)).rows[0]?.[0],
    );
  expect(await show(service.target, "pool_mode")).toBe("transaction");
  for (const { server } of pods) {
    expect(server.log()).not.toMatch(/WARNING|ERROR|FATAL/);
    for (const pid of processTree(server.pid))
      for (const file of ["cmdline", "environ"])
        expect(readFileSync(`/proc/${pid}/${file}`, "utf8")).not.toContain("s3cret");
  }

  const load = new TransactionLoad(service.target);
  scope.defer(() => load.stop());
  for (const ordinal of [2, 1]) {
    const pod = pods[ordinal - 1] as LocalPod;
    const client = await RawClient.connect(pod.target, 90_000);
    scope.defer(() => client.destroy());
    const { key } = await client.login(login);
    if (key === undefined) throw new Error("no cancel key");
    await client.rows(`BEGIN; INSERT INTO orders VALUES (${-ordinal}), (${-ordinal}); SAVEPOINT s`);
    // The Service routes only to the other pod, which must forward the request.
    const cancel = async () => {
      const result = client.query("SELECT pg_sleep(600)");
      const sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
      await eventually(async () => (await primary.value(sleeping)) === "1");
      const canceler = await RawClient.connect(service.target, 90_000);
      canceler.send(cancelRequest(key.pid, key.secret));
      await canceler.closed();
      expect(await result).toMatchObject({ errors: [{ C: "57014" }] });
      await client.rows("ROLLBACK TO s");
    };
    await service.setEndpoint(ordinal, "drain");
    await load.untilProgress();
    await cancel();

    const terminated = pod.terminate();
    await eventually(async () => (await pod.probe("readiness")) === 503, Boolean, {
      deadlineMs: 30_000,
    });
    expect(await pod.probe("liveness")).toBe(200);
    await cancel();
    await client.rows("COMMIT");
    load.committed.push(-ordinal);
    expect(await terminated).toBe("exit 0");
    expect(pod.server.log()).not.toContain("shutting down by signal 2");

    const replacement = await start(after, ordinal);
    expect(await replacement.probe("startup")).toBe(200);
    expect(await show(replacement.target, "default_pool_size")).toBe("7");
    await service.setEndpoint(ordinal, "ready");
    await load.untilProgress();
  }
  await load.stop();
  expect(load.failures).toEqual([]);
  expect(load.reconnects).toBeGreaterThan(0);
  expect(await primary.sql("SELECT id, count(*) FROM orders GROUP BY id ORDER BY id")).toEqual(
    load.committed.toSorted((a, b) => a - b).map((id) => ({ id: String(id), count: "2" })),
  );
}, 180_000);

test("a pod serves a standby, more users, TLS, metrics and any parameter", async () => {
  const { primary, ca, certificate, secrets } = await database();
  const standby = await primary.createStandby();
  const read = (path: string) => readFileSync(path, "utf8");
  const token = "0123456789abcdef";
  const ports = await podPorts();
  const standbys = [`127.0.0.1:${standby.port}`];
  const pod = await startPod(scope, {
    manifests: await render({ ...allOptions, database: { ...allOptions.database, standbys } }),
    secrets: {
      ...secrets,
      ca: { "ca.crt": read(ca.cert) },
      tls: { "tls.crt": read(certificate.cert), "tls.key": read(certificate.key) },
      users: { pool_passwd: "report:TEXTother\n" },
      metrics: { token },
    },
    ordinal: 1,
    addresses: [ports],
  });
  await expect(RawClient.login(pod.target, login)).rejects.toThrow("no encryption");
  for (const user of [login, { ...login, user: "report", password: "other" }]) {
    const client = await RawClient.connect(pod.target, 90_000);
    expect(await client.requestTls()).toBe("S");
    expect((await client.login(user)).error).toBeUndefined();
    await client.during(async () => {
      const show = async (name: string) => (await client.query(`PGPOOL SHOW ${name}`)).rows[0]?.[0];
      expect(await show("log_line_prefix")).toBe("$(HOME) $$ ");
      expect(await show("disable_load_balance_on_write")).toBe("off");
      expect(await show("backend_sslmode")).toBe("verify-full");
      expect(await show("auto_prepare")).toBe("on");
      expect(await client.rows("SHOW pool_nodes")).toMatchObject([
        { role: "primary" },
        { role: "standby", port: String(standby.port) },
      ]);
    });
  }
  // The commands of NOTES.txt.
  const notes = readFileSync(join(chart, "templates/NOTES.txt"), "utf8");
  const commands = [...notes.matchAll(/ -- pgpool (.*)/g)].map(([, args = ""]) => args.split(" "));
  expect(commands.map(([name]) => name)).toEqual(["doctor", "pcp", "console"]);
  for (const args of commands)
    expect(await pod.exec("pgpool", ...args)).toMatchObject({
      code: 0,
      stdout: expect.not.stringMatching(/could not|not running/),
      stderr: "",
    });
  const metrics = (headers = {}) =>
    fetch(`https://127.0.0.1:${ports.metrics}/metrics`, { headers, tls: { ca: read(ca.cert) } });
  expect((await metrics()).status).toBe(401);
  const authorized = await metrics({ authorization: `Bearer ${token}` });
  expect(await authorized.text()).toContain(`pgpool_sql_port ${ports.postgres}`);
}, 120_000);
