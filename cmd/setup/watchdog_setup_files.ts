/** The watchdog settings and the scripts of `pgpool watchdog setup`. */

/** One of the pgpools, with its ports. */
export type PgpoolPorts = {
  readonly id: number;
  readonly port: number;
  readonly wdPort: number;
  readonly heartbeatPort: number;
};

/** For clients, PCP, the watchdog and heartbeats. */
const PORTS_PER_PGPOOL = 4;

export const portsOf = (basePort: number, id: number): Omit<PgpoolPorts, "id"> => {
  const port = basePort + PORTS_PER_PGPOOL * id;
  return { port, wdPort: port + 2, heartbeatPort: port + 3 };
};

const lines = (all: readonly string[]): string => all.map((line) => `${line}\n`).join("");

/** Appended to the pgpool.conf of `self`. */
export function watchdogSettings(
  pgpools: readonly PgpoolPorts[],
  self: PgpoolPorts,
  delegateIp: string | undefined,
): string {
  return lines([
    "",
    "# The cluster of pgpools.",
    "use_watchdog = on",
    "wd_interval = 1",
    `wd_priority = ${pgpools.length - self.id}`,
    ...pgpools.flatMap(({ id, port, wdPort, heartbeatPort }) => [
      `hostname${id} = 'localhost'`,
      `pgpool_port${id} = ${port}`,
      `wd_port${id} = ${wdPort}`,
      `heartbeat_hostname${id} = 'localhost'`,
      `heartbeat_port${id} = ${heartbeatPort}`,
    ]),
    ...(delegateIp === undefined ? [] : delegateSettings(delegateIp)),
  ]);
}

/** Addresses of the loopback network need neither commands nor privileges. */
function delegateSettings(address: string): readonly string[] {
  const name = `delegate_ip = '${address}'`;
  if (!address.startsWith("127.")) return [name];
  const noops = ["if_up_cmd", "if_down_cmd", "arping_cmd"].map(
    (command) => `${command} = '/bin/true $_IP_$'`,
  );
  return [name, ...noops, "arping_path = '/bin'"];
}

/** Removes the lines that start or stop clusters, for all pgpools but the first. */
export function withoutClusters(script: string, dir: string): string {
  // The installation path may itself contain a name such as data0.
  return script
    .split("\n")
    .filter((line) => !/\bdata\d/.test(line.replaceAll(dir, "")))
    .join("\n");
}

/** Runs a script of each pgpool. The first has the clusters, so it starts first and stops last. */
const forEachPgpool = (
  dir: string,
  title: string,
  order: readonly PgpoolPorts[],
  script: string,
): string =>
  lines([
    "#! /bin/sh",
    `# ${title}`,
    `cd ${dir} || exit 1`,
    ...order.flatMap(({ id }) => [`cd pgpool${id}`, `./${script}`, "cd .."]),
  ]);

export const startAllOf = (dir: string, pgpools: readonly PgpoolPorts[]): string =>
  forEachPgpool(dir, "Starts the PostgreSQL clusters, then the pgpools.", pgpools, "startall");

export const shutdownAllOf = (dir: string, pgpools: readonly PgpoolPorts[]): string =>
  forEachPgpool(
    dir,
    "Stops the pgpools, then the PostgreSQL clusters.",
    pgpools.toReversed(),
    "shutdownall",
  );
