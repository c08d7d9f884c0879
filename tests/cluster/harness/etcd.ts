/** Runs an etcd with three members: on the loopback, or each on its own host as in the manual. */
import { readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import {
  eventually,
  findProgram,
  freePort,
  repositoryRoot,
  runCommand,
  type Scope,
  type ServerProcess,
} from "./machine.ts";
import type { TestNetwork } from "./netns.ts";

type Place = {
  readonly name: string;
  readonly clientUrl: string;
  readonly under: readonly string[];
  readonly dir: string;
  /** The environment of a member, as in /etc/default/etcd. */
  readonly env: Readonly<Record<string, string>>;
};

/** The examples in docs/clusters.md under a heading, in this language. */
export function manualOf(heading: string, language: string): string {
  const page = readFileSync(join(repositoryRoot, "docs/clusters.md"), "utf8");
  const [, section = ""] = page.split(`\n### ${heading}\n`);
  const [own = ""] = section.split("\n### ");
  const blocks = own.matchAll(new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``, "g"));
  const text = [...blocks].map(([, block]) => block).join("");
  if (text === "") throw new Error(`docs/clusters.md has no ${language} under "${heading}"`);
  return text;
}

/** Reads lines such as `name = 'value'` or NAME=value, without comments. */
export const settingsIn = (text: string): Record<string, string> =>
  Object.fromEntries(
    [...text.matchAll(/^(\w+) ?= ?'?([^'#\n]*[^'#\n ])/gm)].map(([, name, value]) => [name, value]),
  );

/** Paths: what the members show, and who signed what clients show. */
export type EtcdTls = { readonly cert: string; readonly key: string; readonly ca: string };

/**
 * A pgpool gives up its place after some three seconds without etcd. By default each round of an election
 * takes up to two, and each vote waits for a disk that other tests keep busy.
 */
const quickElections = {
  ETCD_HEARTBEAT_INTERVAL: "50",
  ETCD_ELECTION_TIMEOUT: "500",
  ETCD_UNSAFE_NO_FSYNC: "true",
};

export class EtcdMembers {
  readonly #scope: Scope;
  readonly #tls: EtcdTls | undefined;
  readonly #places: readonly Place[];
  readonly #servers: (ServerProcess | undefined)[] = [];

  private constructor(scope: Scope, places: readonly Place[], tls: EtcdTls | undefined) {
    this.#scope = scope;
    this.#tls = tls;
    this.#places = places;
  }

  /** Starts members with etcd's own timers, as a benchmark needs them. */
  static start(scope: Scope, network?: TestNetwork): Promise<EtcdMembers> {
    return EtcdMembers.#start(scope, network, undefined, {});
  }

  /** Starts members that have a new leader soon, even on a busy machine. */
  static startQuick(scope: Scope, network?: TestNetwork, tls?: EtcdTls): Promise<EtcdMembers> {
    return EtcdMembers.#start(scope, network, tls, quickElections);
  }

  static async #start(
    scope: Scope,
    network: TestNetwork | undefined,
    tls: EtcdTls | undefined,
    env: Place["env"],
  ): Promise<EtcdMembers> {
    const usual = network === undefined ? await onLoopback(scope, tls) : asInManual(scope, network);
    const places = usual.map((place) => ({ ...place, env: { ...place.env, ...env } }));
    const members = new EtcdMembers(scope, places, tls);
    for (const id of places.keys()) members.launch(id);
    await members.untilHealthy();
    return members;
  }

  /** The value for wd_etcd_endpoints. */
  get endpoints(): string {
    return this.#places.map(({ clientUrl }) => clientUrl).join(",");
  }

  launch(id: number): void {
    const place = this.#places[id];
    if (place === undefined) throw new Error(`there is no member ${id}`);
    const { name, under, dir, env } = place;
    const [program = "etcd", ...rest] = [...under, findProgram("etcd") ?? "etcd"];
    const options = { name, argv: [program, ...rest], logPath: `${dir}/log`, env } as const;
    this.#servers[id] = this.#scope.start(options);
  }

  async kill(id: number): Promise<void> {
    await this.#servers[id]?.stop("SIGKILL");
  }

  /** Returns the path of the snapshot. */
  async saveSnapshot(): Promise<string> {
    const path = join(this.#scope.makeDir("snapshot"), "etcd.db");
    const endpoint = this.#places[0]?.clientUrl ?? "";
    const { code, stderr } = await this.#ctlAt(endpoint, ["snapshot", "save", path]);
    if (code !== 0) throw new Error(stderr);
    return path;
  }

  /** Stops all members, and starts them from the snapshot, or else without data. */
  async recreate(snapshot?: string): Promise<void> {
    for (const [id, { name, dir, env }] of this.#places.entries()) {
      await this.kill(id);
      rmSync(`${dir}/data`, { recursive: true });
      if (snapshot === undefined) continue;
      const { code, stderr } = await this.ctl(
        ...["snapshot", "restore", snapshot, `--name=${name}`, `--data-dir=${dir}/data`],
        `--initial-cluster=${env["ETCD_INITIAL_CLUSTER"]}`,
        `--initial-advertise-peer-urls=${env["ETCD_INITIAL_ADVERTISE_PEER_URLS"]}`,
      );
      if (code !== 0) throw new Error(stderr);
    }
    for (const id of this.#places.keys()) this.launch(id);
    await this.untilHealthy();
  }

  signal(id: number, signal: "SIGSTOP" | "SIGCONT"): void {
    this.#servers[id]?.signal(signal);
  }

  async untilHealthy(): Promise<void> {
    const healthy = async () => (await this.ctl("endpoint", "health")).code === 0;
    await this.#servers[0]?.untilReady(healthy);
  }

  /** Takes a lease at member `id`, never renews it, and waits until etcd has ended it. */
  async untilLeaseEnds(id: number, seconds: number): Promise<void> {
    const endpoints = this.#places[id]?.clientUrl ?? "";
    const ask = async (...words: readonly string[]) =>
      (await this.#ctlAt(endpoints, ["--command-timeout=1s", "lease", ...words])).stdout;
    const granted = await eventually(
      () => ask("grant", String(seconds)),
      (output) => output.includes("granted"),
      { what: "etcd to grant a lease" },
    );
    const [, lease = ""] = granted.split(" ");
    await eventually(
      () => ask("timetolive", lease),
      (output) => output.includes("already expired"),
      { deadlineMs: 10_000 + seconds * 1000, what: "etcd to end a lease" },
    );
  }

  /** For etcdctl, to ask all members. */
  get ctlEnv(): Readonly<Record<string, string>> {
    const { cert, key, ca } = this.#tls ?? {};
    return {
      ETCDCTL_API: "3",
      ETCDCTL_ENDPOINTS: this.endpoints,
      ...(cert === undefined || key === undefined || ca === undefined
        ? {}
        : { ETCDCTL_CERT: cert, ETCDCTL_KEY: key, ETCDCTL_CACERT: ca }),
    };
  }

  async ctl(...words: readonly string[]): ReturnType<typeof runCommand> {
    return await this.#ctlAt(this.endpoints, words);
  }

  async #ctlAt(endpoints: string, words: readonly string[]): ReturnType<typeof runCommand> {
    const [place] = this.#places;
    const [first = "etcdctl", ...rest] = [...(place?.under ?? []), "etcdctl", ...words];
    const env = { ...this.ctlEnv, ETCDCTL_ENDPOINTS: endpoints };
    return await runCommand([first, ...rest], { env });
  }
}

async function onLoopback(scope: Scope, tls: EtcdTls | undefined): Promise<readonly Place[]> {
  const papers: Record<string, string> =
    tls === undefined
      ? {}
      : {
          ETCD_CERT_FILE: tls.cert,
          ETCD_KEY_FILE: tls.key,
          ETCD_TRUSTED_CA_FILE: tls.ca,
          ETCD_CLIENT_CERT_AUTH: "true",
        };
  const urls = await Promise.all(
    [0, 1, 2].map(async () => ({
      client: `${tls === undefined ? "http" : "https"}://127.0.0.1:${await freePort()}`,
      peer: `http://127.0.0.1:${await freePort()}`,
    })),
  );
  const all = urls.map(({ peer }, id) => `etcd${id}=${peer}`).join(",");
  return urls.map(({ client, peer }, id) => {
    const dir = scope.makeDir(`etcd${id}`);
    const env = {
      ETCD_NAME: `etcd${id}`,
      ETCD_DATA_DIR: `${dir}/data`,
      ETCD_LISTEN_CLIENT_URLS: client,
      ETCD_ADVERTISE_CLIENT_URLS: client,
      ETCD_LISTEN_PEER_URLS: peer,
      ETCD_INITIAL_ADVERTISE_PEER_URLS: peer,
      ETCD_INITIAL_CLUSTER: all,
      ...papers,
    };
    return { name: `etcd${id}`, clientUrl: client, under: [], dir, env };
  });
}

/** server1, server2 and server3 are the hosts of the network. */
const asInManual = (scope: Scope, network: TestNetwork): readonly Place[] =>
  [0, 1, 2].map((id) => {
    const dir = scope.makeDir(`etcd${id}`);
    const written = settingsIn(manualOf("Three machines with etcd", "text"));
    const env = Object.entries(written).map(([name, value]) => {
      const isOfAll = name === "ETCD_INITIAL_CLUSTER";
      const own = isOfAll ? value : value.replaceAll("server1", `server${id + 1}`);
      return [name, addressed(network, own).replace("/var/lib/etcd", dir)] as const;
    });
    const { address, execPrefix } = network.host(id);
    const clientUrl = `http://${address}:2379`;
    return { name: `etcd${id}`, clientUrl, under: execPrefix, dir, env: Object.fromEntries(env) };
  });

/** Replaces server1, server2 and server3 in URLs by the addresses of the hosts. */
export const addressed = (network: TestNetwork, text: string): string =>
  text.replace(
    /\/\/server([123])\b/g,
    (_, number: string) => `//${network.host(Number(number) - 1).address}`,
  );
