/**
 * Runs a pod of the Helm chart as a local process, in place of the kubelet. Directories replace its
 * mounts, and free ports on loopback replace its ports and the host names of its peers.
 */
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import {
  freePort,
  mustRun,
  repositoryRoot,
  runCommand,
  type Scope,
  type ServerProcess,
} from "./machine.ts";
import { ourBinary } from "./pgpool.ts";

type Files = Record<string, string>;
type Probe = { httpGet: { path: string; port: string } };
type Container = {
  args: string[];
  env: { name: string; value?: string; valueFrom?: { fieldRef: { fieldPath: string } } }[];
  ports: { name: string; containerPort: number }[];
  volumeMounts: { name: string; mountPath: string }[];
  lifecycle: { preStop: { exec: { command: [string, ...string[]] } } };
} & Record<"startupProbe" | "livenessProbe" | "readinessProbe", Probe>;
type Volume = {
  name: string;
  configMap?: { name: string };
  secret?: { secretName: string; defaultMode: number; items: { key: string; path: string }[] };
};
export type Manifest = {
  kind: string;
  metadata: { name: string };
  data?: Files;
  spec: {
    serviceName: string;
    template: { spec: { containers: [Container]; volumes: Volume[] } };
  };
};

export type PodOptions = {
  readonly manifests: readonly Manifest[];
  readonly secrets: Readonly<Record<string, Files>>;
  readonly ordinal: number;
  /** The local ports of all pods of the release, by ordinal minus 1. */
  readonly addresses: readonly PodPorts[];
};

export type PodPorts = Record<"postgres" | "health" | "metrics", number>;

export const podPorts = async (): Promise<PodPorts> => ({
  postgres: await freePort(),
  health: await freePort(),
  metrics: await freePort(),
});

const samples = join(repositoryRoot, "samples");
const installations = new WeakMap<Scope, Promise<string>>();
let podsStarted = 0;

/** The programs of the image, installed once per scope. */
function imagePath(scope: Scope): Promise<string> {
  const install = async () => {
    const prefix = scope.makeDir("image");
    await mustRun([ourBinary()?.path ?? "", "install", "--prefix", prefix], { owner: scope.owner });
    return `${join(prefix, "bin")}:/usr/bin:/bin`;
  };
  const path = installations.get(scope) ?? install();
  installations.set(scope, path);
  return path;
}

function volumeFiles({ configMap, secret }: Volume, { manifests, secrets }: PodOptions): Files {
  if (secret === undefined) {
    const isMounted = ({ kind, metadata }: Manifest) =>
      kind === "ConfigMap" && metadata.name === configMap?.name;
    return manifests.find(isMounted)?.data ?? {};
  }
  const files = secret.items.map(({ key, path }) => {
    const text = secrets[secret.secretName]?.[key];
    if (text === undefined) throw new Error(`Secret ${secret.secretName} has no key ${key}`);
    return [path, text];
  });
  return Object.fromEntries(files);
}

export type LocalPod = Awaited<ReturnType<typeof startPod>>;

/** Resolves when the readiness probe passes. */
export async function startPod(scope: Scope, options: PodOptions) {
  const { manifests, ordinal, addresses } = options;
  const { metadata, spec } = manifests.find(({ kind }) => kind === "StatefulSet") as Manifest;
  const { containers, volumes } = spec.template.spec;
  const [container] = containers;
  const ports = addresses[ordinal - 1] as PodPorts;
  const root = `pod${++podsStarted}`;
  const localPort = (number: string, of = ports) => {
    const port = container.ports.find(({ containerPort }) => String(containerPort) === number);
    if (port === undefined) throw new Error(`the container declares no port ${number}`);
    return String(of[port.name as keyof PodPorts]);
  };
  const mounts = new RegExp(container.volumeMounts.map((each) => each.mountPath).join("|"), "g");
  const localPaths = (text: string) => text.replace(mounts, (path) => join(scope.dir, root, path));
  // Peers that do not run are dropped, so that no name is looked up in DNS.
  const localPeers = (text: string) =>
    text.replace(/^(\d+) = host=(\S+) port=(\d+) optional=on$/gm, (_, id, host, port) => {
      const hostOf = (index: number) => `${metadata.name}-${index + 1}.${spec.serviceName}`;
      const peer = addresses.find((_, index) => hostOf(index) === host);
      return peer ? `${id} = host=127.0.0.1 port=${localPort(port, peer)}` : "";
    });

  for (const { name, mountPath } of container.volumeMounts) {
    const directory = scope.makeDir(join(root, mountPath));
    const volume = volumes.find((each) => each.name === name) as Volume;
    for (const [file, text] of Object.entries(volumeFiles(volume, options))) {
      const path = join(directory, file);
      writeFileSync(path, localPeers(text), { mode: volume.secret?.defaultMode ?? 0o444 });
      scope.chownToOwner(path);
    }
  }

  const fields: Files = { "metadata.labels['apps.kubernetes.io/pod-index']": String(ordinal) };
  const variables = container.env.map(({ name, value = "", valueFrom }) => {
    if (valueFrom) return [name, fields[valueFrom.fieldRef.fieldPath]];
    return [
      name,
      name.endsWith("_PORT") ? localPort(value) : localPaths(value.replaceAll("$$", "$")),
    ];
  });
  const env = {
    ...Object.fromEntries(variables),
    PATH: await imagePath(scope),
    HOME: localPaths("/var/lib/pgpool"),
    PGPOOL_ETC: localPaths("/opt/pgpool/etc"),
    PGPOOL_RUN_DIR: localPaths("/run/pgpool"),
    PGPOOL_WORK_DIR: localPaths("/var/lib/pgpool"),
  };
  const server: ServerProcess = scope.start({
    name: `${metadata.name}-${ordinal}`,
    argv: [join(samples, "container_entrypoint"), ...container.args.map(localPaths)],
    cwd: "/",
    env,
    owner: scope.owner,
    logPath: join(scope.dir, `${root}.log`),
  });
  const probe = async (kind: "startup" | "liveness" | "readiness") => {
    const { path, port } = container[`${kind}Probe`].httpGet;
    const url = `http://127.0.0.1:${ports[port as keyof PodPorts]}${path}`;
    return (await fetch(url, { keepalive: false })).status;
  };
  await server.untilReady(async () => (await probe("readiness")) === 200);
  return {
    server,
    probe,
    /** Runs a command as `kubectl exec` does. */
    exec: (...argv: [string, ...string[]]) =>
      runCommand(argv, { env, owner: scope.owner, cwd: "/" }),
    target: { host: "127.0.0.1", port: ports.postgres },
    /** Runs the preStop hook, then sends the image's STOPSIGNAL. Resolves to the exit status. */
    async terminate(): Promise<string> {
      await runCommand(container.lifecycle.preStop.exec.command, { env, owner: scope.owner });
      return await server.stop("SIGINT");
    },
  };
}
