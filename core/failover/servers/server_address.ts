/**
 * Compares server addresses by machine and port. The same server may be `localhost` to one machine
 * and a host name or IP address to another.
 */

export type ResolvedAddress = {
  /** The known names and addresses of the machine. */
  readonly hosts: readonly string[];
  readonly port: number;
};

export const isSameServer = (one: ResolvedAddress, other: ResolvedAddress): boolean =>
  one.port === other.port && one.hosts.some((host) => other.hosts.includes(host));

/** True for a socket directory or a loopback address. */
export const isLocalHost = (host: string): boolean =>
  host === "" || /^(\/|@|127\.|::1$|localhost$)/.test(host);
