/** Helm and a Kubernetes control plane from conda-forge. They never use the machine's kubeconfig. */
import { randomUUID } from "node:crypto";
import { writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { condaFolder, findInstaller, installFromConda } from "../../../cmd/setup/postgres_conda.ts";
import { writeNewKey } from "./certificate.ts";
import { freePort, isExecutable, runCommand, type Scope } from "./machine.ts";

const folder = join(dirname(condaFolder()), "kubernetes");
const program = (name: string) => join(folder, "bin", name);

/** Installs the programs on first use. Returns undefined without a conda installer. */
export async function findKubernetes(): Promise<string | undefined> {
  if (isExecutable(program("helm"))) return folder;
  const installer = findInstaller();
  if (installer === undefined) return undefined;
  const packages = ["kubernetes-helm", "kubernetes-server", "etcd"];
  await installFromConda(installer, folder, { name: "Kubernetes", packages, program: "helm" });
  return folder;
}

/** Without a `kubeconfig`, Helm gets one whose server is a closed port on loopback. */
export async function helm(
  scope: Scope,
  args: readonly string[],
  { values = {}, kubeconfig = "" } = {},
) {
  const file = kubeconfig || writeKubeconfig(scope, await freePort(), "none");
  return await runCommand([program("helm"), ...args, "--kubeconfig", file, "--values", "-"], {
    env: { HOME: scope.dir },
    stdin: JSON.stringify(values),
  });
}

function writeKubeconfig(scope: Scope, port: number, token: string): string {
  const path = join(scope.dir, `kubeconfig-${port}`);
  const cluster = { server: `https://127.0.0.1:${port}`, "insecure-skip-tls-verify": true };
  const config = {
    apiVersion: "v1",
    kind: "Config",
    clusters: [{ name: "test", cluster }],
    users: [{ name: "test", user: { token } }],
    contexts: [{ name: "test", context: { cluster: "test", user: "test" } }],
    "current-context": "test",
  };
  writeFileSync(path, JSON.stringify(config), { mode: 0o600 });
  return path;
}

/** Starts etcd, kube-apiserver and two controllers on loopback. There are no nodes. */
export async function startControlPlane(scope: Scope) {
  const start = (name: string, flags: Record<string, string | number | boolean>) => {
    const args = Object.entries(flags).map(([flag, value]) => `--${flag}=${value}`);
    const logPath = join(scope.dir, `${name}.log`);
    const server = scope.start({ name, argv: [program(name), ...args], logPath });
    // A graceful stop takes seconds, and nothing here needs to be saved.
    scope.defer(async () => void (await server.stop("SIGKILL")));
    return server;
  };
  const etcdUrl = `http://127.0.0.1:${await freePort()}`;
  const peerUrl = `http://127.0.0.1:${await freePort()}`;
  const etcd = start("etcd", {
    "data-dir": join(scope.dir, "etcd"),
    "listen-client-urls": etcdUrl,
    "advertise-client-urls": etcdUrl,
    "listen-peer-urls": peerUrl,
    "initial-advertise-peer-urls": peerUrl,
    "initial-cluster": `default=${peerUrl}`,
    "unsafe-no-fsync": true,
  });
  await etcd.untilReady(async () => (await fetch(`${etcdUrl}/health`)).ok);

  const [port, token] = [await freePort(), randomUUID()];
  const [tokenFile, key] = [join(scope.dir, "tokens.csv"), join(scope.dir, "accounts.key")];
  writeFileSync(tokenFile, `${token},admin,admin,system:masters\n`, { mode: 0o600 });
  writeNewKey(scope, key);
  const apiServer = start("kube-apiserver", {
    "etcd-servers": etcdUrl,
    "bind-address": "127.0.0.1",
    "advertise-address": "127.0.0.1",
    "endpoint-reconciler-type": "none", // it rejects a loopback address
    "secure-port": port,
    "cert-dir": join(scope.dir, "certificates"),
    "token-auth-file": tokenFile,
    "service-cluster-ip-range": "10.96.0.0/24",
    "service-account-issuer": `https://127.0.0.1:${port}`,
    "service-account-key-file": key,
    "service-account-signing-key-file": key,
  });
  /** GET, or POST with a body. */
  const request = async (path: string, body?: object): Promise<string> => {
    const response = await fetch(`https://127.0.0.1:${port}${path}`, {
      headers: { authorization: `Bearer ${token}`, "content-type": "application/json" },
      tls: { rejectUnauthorized: false },
      ...(body && { method: "POST", body: JSON.stringify(body) }),
    });
    const text = await response.text();
    if (!response.ok) throw new Error(`${path}: ${response.status} ${text}`);
    return text;
  };
  await apiServer.untilReady(async () => (await request("/readyz")) === "ok", 90_000);

  const kubeconfig = writeKubeconfig(scope, port, token);
  start("kube-controller-manager", {
    kubeconfig,
    controllers: "statefulset,serviceaccount",
    "leader-elect": false,
    "secure-port": 0,
  });
  return { kubeconfig, request };
}
