/** Finds the primary among the hosts of a URL, which may be PostgreSQL servers or pgpools. */
import { lookup } from "node:dns/promises";
import { networkInterfaces } from "node:os";
import { invalidUrl, parseConnectionUrl } from "../../core/config/connection_url.ts";
import {
  newestPrimary,
  parseHistory,
  RejoinFailed,
  type Source,
} from "../../core/failover/recovery/rejoin.ts";
import {
  describePeers,
  type Peer,
  primariesOf,
} from "../../core/failover/recovery/rejoin_start.ts";
import {
  type Conninfo,
  parseConninfo,
  serversOf,
  withServerAddress,
} from "../../core/failover/servers/conninfo.ts";
import { parseLsn } from "../../core/failover/servers/lsn.ts";
import { idleReplayLsnSql, primaryTimelineSql } from "../../core/failover/servers/timeline.ts";
import { fencedPrimaryOf } from "../../core/failover/synchronous/synchronous_fencing.ts";
import { queryWaitingServers } from "./announcement.ts";
import { errorOutput, type Programs } from "./programs.ts";

export type Address = { readonly host: string; readonly port: number };
type PoolNode = Address & { readonly id: string; readonly isPrimary: boolean };

export type Primary = Source &
  Address & {
    readonly conninfo: Conninfo;
    readonly major: number;
    /** The pgpool that reported this primary. */
    readonly pgpool?: { readonly conninfo: Conninfo; readonly nodes: readonly PoolNode[] };
  };

export function conninfoOfUrl(url: string, { PGPASSWORD }: NodeJS.ProcessEnv): Conninfo {
  const { host, port, options } = parseConnectionUrl(url);
  if (host.split(",").includes("")) throw invalidUrl("no host is given");
  if (!/^[\d,]*$/.test(port)) throw invalidUrl("invalid port number");
  const ports = port.split(",").map((each) => each || "5432");
  const defaults = { dbname: "postgres", connect_timeout: "5" };
  const conninfo = new Map([...Object.entries(defaults), ...options]);
  if (PGPASSWORD && !conninfo.has("password")) conninfo.set("password", PGPASSWORD);
  conninfo.delete("target_session_attrs");
  return conninfo.set("host", host).set("port", ports.join(","));
}

export async function findPrimary(programs: Programs, url: Conninfo): Promise<Primary> {
  const peers = await probeHosts(programs, url, serversOf(url));
  const primary = newestPrimary(primariesOf(peers));
  if (primary !== undefined) return primary;
  throw new RejoinFailed("could not find the primary", {
    detail: describePeers(peers),
    hint: "The URL must name a superuser, and the primary, a host list that includes it, or pgpool.",
  });
}

export function probeHosts(
  programs: Programs,
  url: Conninfo,
  addresses: readonly Address[],
): Promise<Peer<Primary>[]> {
  return Promise.all(
    addresses.map(async (address) => {
      const peer = await probeHost(programs, url, address).catch((error: unknown) =>
        unknown(errorOutput(error)),
      );
      return peer.role === "unknown" ? { ...peer, name: nameOf(address) } : peer;
    }),
  );
}

const unknown = (reason: string): Peer<Primary> => ({ role: "unknown", reason });
export const nameOf = ({ host, port }: Address): string => `${host}:${port}`;
const isLoopback = (host: string): boolean => /^(\/|127\.|localhost$|::1$|$)/.test(host);

/** A pgpool stands for its primary. */
async function probeHost(
  programs: Programs,
  url: Conninfo,
  address: Address,
): Promise<Peer<Primary>> {
  const conninfo = withServerAddress(url, address.host, address.port);
  const rows = await programs.query(conninfo, "SHOW pool_nodes").catch(errorOutput);
  if (typeof rows === "string") {
    // PostgreSQL rejects the unknown parameter by name.
    return rows.includes("pool_nodes") ? await probeServer(programs, url, address) : unknown(rows);
  }
  const nodes = rows.map(([id = "", host = "", port, status, , , role]) => ({
    id,
    host,
    port: Number(port),
    isPrimary: role === "primary" && (status === "up" || status === "waiting"),
  }));
  const node = nodes.find(({ isPrimary }) => isPrimary);
  if (node === undefined) return unknown(`pgpool at ${nameOf(address)} has no primary`);
  if (isLoopback(node.host) && !(await isThisHost(address.host))) {
    return unknown(
      `pgpool at ${nameOf(address)} knows the primary only by the local address ${nameOf(node)}`,
    );
  }
  const peer = await probeServer(programs, url, node);
  if (peer.role === "primary") return { ...peer, isConfirmed: true, pgpool: { conninfo, nodes } };
  // The same standby may also be in the host list, and must not count twice.
  return unknown(describePeers([peer]));
}

const identitySql = `SELECT pg_catalog.current_setting('is_superuser'),
  pg_catalog.current_setting('server_version_num')::int / 10000,
  (pg_catalog.pg_control_system()).system_identifier,
  CASE WHEN NOT pg_catalog.pg_is_in_recovery() THEN ${primaryTimelineSql} END`;

/** The control file of a standby shows a new timeline late, and its WAL receiver may not be running. */
const standbySql = `SELECT pg_catalog.max(pg_catalog.substr(name, 1, 8) COLLATE "C"),
  (pg_catalog.pg_stat_file('promote', true)).size IS NOT NULL,
  EXTRACT(epoch FROM pg_catalog.now() - pg_catalog.pg_postmaster_start_time()),
  pg_catalog.current_setting('primary_conninfo'),
  GREATEST(pg_catalog.pg_last_wal_receive_lsn(), pg_catalog.pg_last_wal_replay_lsn()),
  ${idleReplayLsnSql}
  FROM pg_catalog.pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'`;

async function probeServer(
  programs: Programs,
  url: Conninfo,
  { host, port }: Address,
): Promise<Peer<Primary>> {
  const name = nameOf({ host, port });
  const conninfo = withServerAddress(url, host, port);
  const [row = []] = await programs.query(conninfo, identitySql);
  const [isSuperuser, version, systemIdentifier = "", hex] = row;
  const major = Number(version);
  if (isSuperuser !== "on") return unknown(`the user is not a superuser on ${name}`);
  if (major < 12) return unknown(`${name} is older than PostgreSQL 12`);
  if (!hex) {
    const [[received = "", isPromoting, uptime, upstream = "", lsn, idleReplayLsn] = []] =
      await programs.query(conninfo, standbySql);
    // The clocks may differ. Reading ours after the reply can only make the start seem later.
    const startedAt = Date.now() - Number(uptime) * 1000;
    return {
      role: "standby",
      name,
      systemIdentifier,
      timeline: Number.parseInt(received, 16),
      lsn: parseLsn(lsn) ?? 0n,
      idleReplayLsn: parseLsn(idleReplayLsn),
      waiting: await queryWaitingServers(programs, conninfo),
      isPromoting: isPromoting === "t",
      isFenced: fencedPrimaryOf(parseConninfo(upstream)) !== undefined,
      startedAt,
      upstreams: upstreamsOf(parseConninfo(upstream)),
    };
  }
  const timeline = Number.parseInt(hex, 16);
  const historySql = `SELECT pg_catalog.pg_read_file('pg_wal/${hex}.history')`;
  const lines = timeline === 1 ? [] : await programs.query(conninfo, historySql);
  const history = parseHistory(timeline, lines.join("\n"));
  const source = { name, systemIdentifier, history, isConfirmed: false };
  return { role: "primary", ...source, host, port, conninfo, major };
}

/** The address of a fenced standby would be mistaken for a socket on this host. */
const upstreamsOf = (conninfo: Conninfo | undefined): readonly Address[] =>
  conninfo?.size && fencedPrimaryOf(conninfo) === undefined ? serversOf(conninfo) : [];

export async function isThisHost(host: string): Promise<boolean> {
  if (isLoopback(host)) return true;
  const own = Object.values(networkInterfaces()).flatMap((each) => each ?? []);
  const found = await lookup(host, { all: true }).catch(() => []);
  return found.some(
    ({ address }) => isLoopback(address) || own.some((each) => each.address === address),
  );
}

/** pgpool's backend_application_name for the server on this host and port. Empty if unknown. */
export async function nameInPgpool(
  programs: Programs,
  { pgpool }: Primary,
  port: number,
): Promise<string> {
  if (pgpool === undefined) return "";
  const ids: string[] = [];
  for (const node of pgpool.nodes) {
    if (!node.isPrimary && node.port === port && (await isThisHost(node.host))) ids.push(node.id);
  }
  if (ids.length !== 1) return "";
  return await programs.value(pgpool.conninfo, `PGPOOL SHOW backend_application_name${ids[0]}`);
}
