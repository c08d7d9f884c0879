import { spawnSync } from "node:child_process";
import { isIP } from "node:net";
import { hostname, networkInterfaces } from "node:os";

const LOOKUP_TIMEOUT_MS = 5000;

/** Synchronous, because the configuration loader is. */
export function isLocalHost(host: string): boolean {
  if (host.toLowerCase() === hostname().toLowerCase()) return true;
  const own = Object.values(networkInterfaces()).flatMap((each) => each ?? []);
  // Debian maps the host's own name to 127.0.1.1, which no interface lists.
  return addressesOf(host).some(
    (address) =>
      own.some((each) => each.address === address) || (address === "127.0.1.1" && !isIP(host)),
  );
}

function addressesOf(host: string): readonly string[] {
  if (isIP(host)) return [host];
  const options = { encoding: "utf8", timeout: LOOKUP_TIMEOUT_MS } as const;
  return spawnSync("getent", ["ahosts", "--", host], options).stdout?.match(/^\S+/gm) ?? [];
}
