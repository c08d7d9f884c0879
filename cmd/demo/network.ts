/**
 * Simulates several hosts with bridged network namespaces, for the demo and tests. Requires Linux
 * and root.
 */
import { execFile, spawnSync } from "node:child_process";
import { accessSync, constants, existsSync, readdirSync } from "node:fs";
import { userInfo } from "node:os";
import { delimiter, join } from "node:path";
import { promisify } from "node:util";
import { isAlive } from "../cli/pid_file.ts";

type NetHost = {
  readonly index: number;
  readonly address: string;
  readonly namespace: string;
  /** The bridge port for this host. */
  readonly port: string;
  /** Runs a command on this host: `[...host.execPrefix, "pgpool", "-n"]`. */
  readonly execPrefix: readonly string[];
};

/** Interface names (prefix, creator's pid, suffix) are limited to 15 characters. */
const PREFIX = "pgn";
const nameOf = (what: string) => `${PREFIX}${process.pid}${what}`;
const ownerOf = (name: string): number => Number(/^pgn(\d+)[a-z]/.exec(name)?.[1] ?? Number.NaN);

/** The network interface within each namespace. */
export const INTERFACE = "eth0";

let nextId = 0;
const open = new Set<HostNetwork>();

export class HostNetwork {
  readonly hosts: readonly NetHost[];
  /** The address of this machine on the bridge. Servers that listen here can be reached by all hosts. */
  readonly gateway: string;
  /** Initially unassigned. */
  readonly delegateIp: string;
  readonly bridge: string;

  protected constructor(subnet: string, count: number) {
    const id = nextId++;
    this.gateway = `${subnet}.254`;
    this.delegateIp = `${subnet}.100`;
    this.bridge = nameOf(`b${id}`);
    this.hosts = Array.from({ length: count }, (_, index) => {
      const namespace = nameOf(`n${id}${index}`);
      return {
        index,
        address: `${subnet}.${10 + index}`,
        namespace,
        port: nameOf(`v${id}${index}`),
        execPrefix: ["ip", "netns", "exec", namespace],
      };
    });
  }

  /** Creates a bridge with `count` hosts. Cleaned up by `remove` or at process exit. */
  static async withHosts(count: number): Promise<HostNetwork> {
    return await new HostNetwork(await freeSubnet(), count).build();
  }

  protected async build(): Promise<this> {
    removeOrphans();
    if (open.size === 0) process.once("exit", removeAll);
    open.add(this);
    const { bridge } = this;
    await ip("link", "add", bridge, "type", "bridge");
    await ip("addr", "add", `${this.gateway}/24`, "dev", bridge);
    await ip("link", "set", bridge, "up");
    for (const { namespace, port, address } of this.hosts) {
      await ip("netns", "add", namespace);
      await ip("link", "add", port, "type", "veth", "peer", "name", INTERFACE, "netns", namespace);
      await ip("link", "set", port, "master", bridge, "up");
      await ip("-n", namespace, "link", "set", "lo", "up");
      await ip("-n", namespace, "addr", "add", `${address}/24`, "dev", INTERFACE);
      await ip("-n", namespace, "link", "set", INTERFACE, "up");
    }
    return this;
  }

  host(index: number): NetHost {
    const host = this.hosts[index];
    if (host === undefined) throw new Error(`there is no host ${index}`);
    return host;
  }

  /** Simulates the effect of a power failure. */
  async removeDelegateIp(index: number): Promise<void> {
    const { namespace } = this.host(index);
    const hasAddress = async () => (await this.holdersOf(this.delegateIp)).includes(index);
    if (!(await hasAddress())) return;
    try {
      await ip("-n", namespace, "addr", "del", `${this.delegateIp}/24`, "dev", INTERFACE);
    } catch (error) {
      if (await hasAddress()) throw error; // else pgpool has removed it itself
    }
  }

  /** The hosts that have the address now. */
  async holdersOf(address: string): Promise<readonly number[]> {
    const texts = await Promise.all(
      this.hosts.map(({ namespace }) => ip("-n", namespace, "-o", "-4", "addr", "show")),
    );
    return texts.flatMap((text, index) => (text.includes(` ${address}/`) ? [index] : []));
  }

  /** Parameters of pgpool.conf for a delegate IP in such a host. */
  get delegateSettings(): Readonly<Record<string, string>> {
    const address = `$_IP_$/24 dev ${INTERFACE}`;
    return {
      delegate_IP: this.delegateIp,
      if_cmd_path: directoryOf("ip"),
      if_up_cmd: `ip addr add ${address}`,
      if_down_cmd: `ip addr del ${address}`,
      arping_path: directoryOf("arping"),
      arping_cmd: `arping -U $_IP_$ -w 1 -I ${INTERFACE}`,
      ping_path: directoryOf("ping"),
    };
  }

  remove(): void {
    if (!open.delete(this)) return;
    for (const { namespace, port } of this.hosts) {
      spawnSync("ip", ["link", "del", port]);
      spawnSync("ip", ["netns", "del", namespace]);
    }
    spawnSync("ip", ["link", "del", this.bridge]);
  }
}

const execute = promisify(execFile);

/** Rejects with the output of `ip` on failure. */
export const ip = async (...args: readonly string[]): Promise<string> =>
  (await execute("ip", args)).stdout;

function findDirectory(program: string): string | undefined {
  const { PATH = "" } = process.env;
  const folders = [...PATH.split(delimiter), "/usr/bin", "/bin", "/usr/sbin", "/sbin"];
  return folders.find((folder) => {
    try {
      accessSync(join(folder, program), constants.X_OK);
      return true;
    } catch {
      return false; // not here
    }
  });
}

function directoryOf(program: string): string {
  const directory = findDirectory(program);
  if (directory === undefined) throw new Error(`${program} is not installed`);
  return directory;
}

function removeAll(): void {
  for (const network of open) network.remove();
}

/** Removes the networks of processes that were killed. */
function removeOrphans(): void {
  const isOrphan = (name: string) => Number.isInteger(ownerOf(name)) && !isAlive(ownerOf(name));
  for (const name of namesIn("/run/netns").filter(isOrphan))
    spawnSync("ip", ["netns", "del", name]);
  for (const name of namesIn("/sys/class/net").filter(isOrphan)) {
    spawnSync("ip", ["link", "del", name]);
  }
}

const namesIn = (folder: string): readonly string[] =>
  existsSync(folder) ? readdirSync(folder) : [];

export async function freeSubnet(): Promise<string> {
  const taken = await ip("-o", "-4", "addr", "show");
  for (;;) {
    const subnet = `10.${200 + Math.floor(Math.random() * 50)}.${Math.floor(Math.random() * 250)}`;
    if (!taken.includes(` ${subnet}.`)) return subnet;
  }
}

/** Undefined if this process can create namespaces and bridges. */
export function netnsUnavailableReason(): string | undefined {
  if (userInfo().uid !== 0) return "network namespaces need root";
  const absent = ["ip", "arping", "ping"].filter((name) => findDirectory(name) === undefined);
  if (absent.length > 0) return `${absent.join(" and ")} not installed`;
  const [namespace, bridge] = [nameOf("probe"), nameOf("p")];
  const succeeds = (...args: readonly string[]) => spawnSync("ip", args).status === 0;
  const isSupported =
    succeeds("netns", "add", namespace) && succeeds("link", "add", bridge, "type", "bridge");
  spawnSync("ip", ["link", "del", bridge]);
  spawnSync("ip", ["netns", "del", namespace]);
  return isSupported ? undefined : "the kernel does not permit network namespaces and bridges";
}
