/** The settings with which `pgpool init --pgpools` makes several pgpools one cluster. */
import { randomBytes } from "node:crypto";
import { isIP } from "node:net";
import { ConfigError } from "../../core/base/errors.ts";
import { LEADER_TIMEOUTS } from "../../core/config/failover_timeouts.ts";
import type { Section } from "../../core/config/from_urls.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";

const WATCHDOG_PORT = 9000;
const HEARTBEAT_PORT = 9694;

const isLoopback = (host: string): boolean => /^(\/|127\.|localhost$|::1$)/.test(host);

/**
 * `config` is the configuration of a single pgpool. Without `etcd`, the watchdog protocol is used.
 *
 * @throws ConfigError if these pgpools could not fail over
 */
export function pgpoolSections(
  hostList: string,
  etcd: string | undefined,
  config: Config,
): readonly Section[] {
  const hosts = parseHosts(hostList);
  if (hosts.length < (etcd === undefined ? 3 : 2)) {
    throw new ConfigError("--pgpools requires at least three hosts, or two with --etcd", {
      hint: "A failover needs a majority after the loss of a host. For one pgpool, omit --pgpools.",
    });
  }
  const local = config.backends.filter(isUsed).find(({ hostname }) => isLoopback(hostname));
  if (local !== undefined && !hosts.every(isLoopback)) {
    throw new ConfigError(`server address "${local.hostname}" is local to one host`, {
      hint: "Use addresses that every pgpool can reach in the URL.",
    });
  }
  const members = hosts.flatMap((host, id) => [
    [`hostname${id}`, host],
    [`pgpool_port${id}`, config.port],
    [`wd_port${id}`, WATCHDOG_PORT],
  ]);
  return [
    {
      comment: "The pgpools of the cluster. Each finds its own number; see pgpool_node_id.",
      values: {
        listen_addresses: "*",
        use_watchdog: "on",
        wd_authkey: randomBytes(24).toString("hex"),
        ...Object.fromEntries(members),
      },
    },
    etcd === undefined ? watchdogSection(hosts) : etcdSection(etcd),
    LEADER_TIMEOUTS[etcd === undefined ? "watchdog" : "etcd"],
  ];
}

function parseHosts(list: string): readonly string[] {
  const hosts = list.split(",").map((host) => host.trim().toLowerCase());
  // The value is not quoted, because a misplaced URL may contain a password.
  if (hosts.some((host) => !isIP(host) && !/^\w[\w.-]*$/.test(host))) {
    throw new ConfigError("invalid host in --pgpools", {
      hint: "Separate host names or IP addresses with commas. Set the client port with -c port=PORT.",
    });
  }
  const duplicate = hosts.find((host, at) => hosts.indexOf(host) !== at);
  if (duplicate !== undefined)
    throw new ConfigError(`host "${duplicate}" is listed twice in --pgpools`);
  return hosts;
}

function watchdogSection(hosts: readonly string[]): Section {
  const heartbeats = hosts.flatMap((host, id) => [
    [`heartbeat_hostname${id}`, host],
    [`heartbeat_port${id}`, HEARTBEAT_PORT],
  ]);
  return {
    comment: "The pgpools exchange heartbeats and elect a leader.",
    values: Object.fromEntries(heartbeats),
  };
}

const etcdSection = (endpoints: string): Section => ({
  comment: "The pgpools elect a leader through etcd.",
  values: { wd_store: "etcd", wd_etcd_endpoints: endpoints },
});

/** The system identifier is the same on each host that runs init, whatever addresses it is given. */
export const etcdPrefixSection = (systemIdentifier: string): Section => ({
  comment: "Each cluster needs its own prefix, even one that was cloned from this cluster.",
  values: { wd_etcd_prefix: `/pgpool/${systemIdentifier}/` },
});
