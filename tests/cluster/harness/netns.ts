/**
 * Hosts in network namespaces (cmd/demo/network.ts) whose network can fail: links can be cut, lose packets
 * or work in one direction only. The network is removed in every case, and the next test removes that of a
 * killed one.
 */
import {
  freeSubnet,
  HostNetwork,
  INTERFACE,
  ip,
  netnsUnavailableReason,
} from "../../../cmd/demo/network.ts";
import { findProgram, mustRun, type Scope } from "./machine.ts";

type Endpoint = { readonly host: string; readonly port: number };

const chains = {
  arriving: "type filter hook input priority 0",
  leaving: "type nat hook output priority -100",
};

export class TestNetwork extends HostNetwork {
  /** The namespaces that have nftables rules. */
  readonly #filtered = new Set<string>();

  /** Makes a bridge with `count` hosts. The scope removes it at its end. */
  static async create(scope: Scope, count: number): Promise<TestNetwork> {
    const network = new TestNetwork(await freeSubnet(), count);
    scope.defer(() => network.remove());
    return await network.build();
  }

  /** The state as the host itself sees it. */
  async setInterface(index: number, state: "up" | "down"): Promise<void> {
    await ip("-n", this.host(index).namespace, "link", "set", INTERFACE, state);
  }

  /** Cuts the host off. Its own link stays up. */
  async isolate(...indexes: readonly number[]): Promise<void> {
    for (const index of indexes) await ip("link", "set", this.host(index).port, "nomaster");
  }

  async rejoin(...indexes: readonly number[]): Promise<void> {
    for (const index of indexes) {
      await ip("link", "set", this.host(index).port, "master", this.bridge);
    }
  }

  /** Cuts or restores the whole network with this machine's way to the hosts. */
  async setBridge(state: "up" | "down"): Promise<void> {
    await ip("link", "set", this.bridge, state);
  }

  /**
   * Drops packets from `from` to `to`, but not the answers to `to`: a link that works in one direction
   * only.
   */
  async cutOneWay(from: number, to: number): Promise<void> {
    await this.#filter(to, `ip saddr ${this.host(from).address} drop`);
  }

  /** Drops all packets between two groups of addresses. This machine still reaches both. */
  async partition(one: readonly string[], other: readonly string[]): Promise<void> {
    const filters = this.hosts.map(async ({ index, address }) => {
      if (one.includes(address)) await this.#filter(index, `ip saddr { ${other.join()} } drop`);
      if (other.includes(address)) await this.#filter(index, `ip saddr { ${one.join()} } drop`);
    });
    await Promise.all(filters);
  }

  /** Drops a share of what arrives at the host. */
  async lose(index: number, percent: number): Promise<void> {
    await this.#filter(index, `numgen random mod 100 < ${percent} drop`);
  }

  /** Sends the connections of these hosts to another server. */
  async redirect(addresses: readonly string[], from: Endpoint, to: Endpoint): Promise<void> {
    const rule = `ip daddr ${from.host} tcp dport ${from.port} dnat ip to ${to.host}:${to.port}`;
    const hosts = this.hosts.filter(({ address }) => addresses.includes(address));
    await Promise.all(hosts.map(({ index }) => this.#filter(index, rule, "leaving")));
  }

  async #filter(
    index: number,
    rule: string,
    chain: keyof typeof chains = "arriving",
  ): Promise<void> {
    const { namespace } = this.host(index);
    const commands = [
      "add table inet faults",
      `add chain inet faults ${chain} { ${chains[chain]} ; }`,
      `add rule inet faults ${chain} ${rule}`,
    ];
    await nft(namespace, commands.join("; "));
    this.#filtered.add(namespace);
  }

  /** Ends all packet loss, one-way cuts, partitions and redirections. */
  async unfilter(): Promise<void> {
    await Promise.all([...this.#filtered].map((each) => nft(each, "delete table inet faults")));
    this.#filtered.clear();
  }
}

const nft = (namespace: string, commands: string) =>
  mustRun(["ip", "netns", "exec", namespace, "nft", commands]);

/** Whether this process may make namespaces and bridges here. */
export const canCreateNetworks = (): boolean =>
  findProgram("nft") !== undefined && netnsUnavailableReason() === undefined;
