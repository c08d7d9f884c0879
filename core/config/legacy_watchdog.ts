/**
 * Translates Pgpool-II 4.1 watchdog parameters. In 4.1 each host's file described the local node
 * and then its peers; now all hosts use the same parameters.
 */

import type { ConfigMessage, Setting } from "./conf_file.ts";
import type { Translation } from "./legacy.ts";
import { tryParseBool } from "./value.ts";

const LOCAL_NAMES = ["wd_hostname", "wd_port", "wd_heartbeat_port"];
const REMOTE_NAME =
  /^(other_pgpool_hostname|other_pgpool_port|other_wd_port|heartbeat_destination|heartbeat_destination_port)([0-9]+)$/;
const MODERN_NAME = /^(hostname|wd_port|pgpool_port)[0-9]+$/;

const isLegacyWatchdogName = (name: string): boolean =>
  LOCAL_NAMES.includes(name) || REMOTE_NAME.test(name);

type LocalIdentity = {
  /** Replaces an empty wd_hostname. */
  readonly osHostname: string;
  /** The text of the file pgpool_node_id, when there is one. */
  readonly nodeIdText: string | undefined;
};

type WatchdogTranslation = Translation & {
  /**
   * The node id of this host, computed from its rank among all hosts. Undefined when nothing was
   * translated.
   */
  readonly derivedNodeId: number | undefined;
};

type Member = {
  readonly hostname: string;
  readonly wdPort: string;
  readonly pgpoolPort: string | undefined;
};

/**
 * Translates the 4.1 parameters if the watchdog is on and the file has none of the current ones.
 */
export function translateWatchdog(
  settings: readonly Setting[],
  local: LocalIdentity,
): WatchdogTranslation {
  const legacy = settings.filter((setting) => isLegacyWatchdogName(setting.name));
  const first = legacy[0];
  if (first === undefined) return { settings, messages: [], derivedNodeId: undefined };
  const others = settings.filter((setting) => !isLegacyWatchdogName(setting.name));
  if (!isOn(settings, "use_watchdog"))
    return { settings: others, messages: [], derivedNodeId: undefined };
  if (others.some((setting) => MODERN_NAME.test(setting.name))) {
    return { settings: others, messages: [ignored(legacy)], derivedNodeId: undefined };
  }
  const value = lastValues(settings);
  const self: Member = {
    hostname: value("wd_hostname") || local.osHostname,
    wdPort: value("wd_port") ?? "9000",
    pgpoolPort: value("port") ?? "9999",
  };
  const remotes = remoteMembers(legacy, value);
  const ids = memberIds(self, remotes, nodeIdOf(local.nodeIdText));
  const lines = memberLines(self, remotes, ids);
  const heartbeats = heartbeatLines(others, legacy, value, remotes, ids);
  const translated = [...lines, ...heartbeats.lines].map(([name, text]) => ({
    ...first,
    name,
    value: text,
  }));
  return {
    settings: [...heartbeats.others, ...translated],
    messages: [],
    derivedNodeId: ids.self,
  };
}

const ignored = (legacy: readonly Setting[]): ConfigMessage => ({
  severity: "WARNING",
  message: `ignoring watchdog parameters of Pgpool-II 4.1: ${legacy.map((setting) => setting.name).join(", ")}`,
  hint: "hostnameN, wd_portN and pgpool_portN describe the watchdog cluster already.",
});

type LastValue = (name: string) => string | undefined;

function lastValues(settings: readonly Setting[]): LastValue {
  const values = new Map(settings.map((setting) => [setting.name, setting.value]));
  return (name) => values.get(name);
}

function isOn(settings: readonly Setting[], name: string): boolean {
  const text = lastValues(settings)(name);
  return text !== undefined && tryParseBool(text) === true;
}

/** The ascending indexes of one numbered parameter. */
function indexes(legacy: readonly Setting[], name: string): readonly number[] {
  const found = legacy.flatMap((setting) => {
    const match = REMOTE_NAME.exec(setting.name);
    return match?.[1] === name ? [Number(match[2])] : [];
  });
  return [...new Set(found)].sort((a, b) => a - b);
}

/** A remote node exists if its other_wd_portX is set. */
function remoteMembers(legacy: readonly Setting[], value: LastValue): readonly Member[] {
  return indexes(legacy, "other_wd_port").map((x) => ({
    hostname: value(`other_pgpool_hostname${x}`) ?? "localhost",
    wdPort: value(`other_wd_port${x}`) ?? "",
    pgpoolPort: value(`other_pgpool_port${x}`),
  }));
}

/** Undefined for an invalid file, which load.ts reports. */
const nodeIdOf = (text: string | undefined): number | undefined =>
  text !== undefined && /^\s*[0-9]+\s*$/.test(text) ? Number(text) : undefined;

type Ids = { readonly self: number; readonly remotes: readonly number[] };

/**
 * Without pgpool_node_id, ids follow the sort order of (host, port), so all hosts agree. With it,
 * the local node takes that id and the others take the rest in file order.
 */
function memberIds(self: Member, remotes: readonly Member[], given: number | undefined): Ids {
  if (given !== undefined) {
    return { self: given, remotes: remotes.map((_, at) => (at < given ? at : at + 1)) };
  }
  const ranked = [self, ...remotes].sort(byHostAndPort);
  return { self: ranked.indexOf(self), remotes: remotes.map((member) => ranked.indexOf(member)) };
}

/** Compares by code units, so that the order does not depend on a host's locale. */
function byHostAndPort(a: Member, b: Member): number {
  if (a.hostname !== b.hostname) return a.hostname < b.hostname ? -1 : 1;
  return Number(a.wdPort) - Number(b.wdPort);
}

type Line = readonly [name: string, value: string];

function memberLines(self: Member, remotes: readonly Member[], ids: Ids): readonly Line[] {
  const lines = (member: Member, id: number): readonly Line[] => [
    [`hostname${id}`, member.hostname],
    [`wd_port${id}`, member.wdPort],
    ...(member.pgpoolPort === undefined ? [] : [[`pgpool_port${id}`, member.pgpoolPort] as const]),
  ];
  return [
    ...lines(self, ids.self),
    ...remotes.flatMap((member, at) => lines(member, ids.remotes[at] ?? at)),
  ];
}

/**
 * Converts each heartbeat_destination. One that names the host of a node gets that node's index. The
 * others, such as second addresses, get indexes after the last node.
 */
function heartbeatLines(
  others: readonly Setting[],
  legacy: readonly Setting[],
  value: LastValue,
  remotes: readonly Member[],
  ids: Ids,
): { readonly others: readonly Setting[]; readonly lines: readonly Line[] } {
  const free = new Map(remotes.map((member, at) => [member.hostname, ids.remotes[at] ?? at]));
  let spare = Math.max(ids.self, ...ids.remotes) + 1;
  const receiver: readonly Line[] = [
    [`heartbeat_hostname${ids.self}`, "*"],
    [`heartbeat_port${ids.self}`, value("wd_heartbeat_port") ?? "9694"],
    [`heartbeat_device${ids.self}`, value("heartbeat_device0") ?? ""],
  ];
  const targets = indexes(legacy, "heartbeat_destination").flatMap((x): readonly Line[] => {
    const host = value(`heartbeat_destination${x}`) ?? "";
    if (host === "") return [];
    const id = free.get(host) ?? spare++;
    free.delete(host);
    return [
      [`heartbeat_hostname${id}`, host],
      [`heartbeat_port${id}`, value(`heartbeat_destination_port${x}`) ?? "9694"],
      [`heartbeat_device${id}`, value(`heartbeat_device${x}`) ?? ""],
    ];
  });
  // heartbeat_deviceX had the indexes of the destinations, and was converted with them.
  const remaining = others.filter((setting) => !/^heartbeat_device[0-9]+$/.test(setting.name));
  return { others: remaining, lines: [...receiver, ...targets] };
}
