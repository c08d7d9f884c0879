/** Local interfaces and host name lookups for pool_hba.conf rules. */
import { lookup, lookupService } from "node:dns/promises";
import { networkInterfaces } from "node:os";
import type { HostLookup, LocalInterface } from "../../../core/auth/hba_match.ts";

export function localInterfaces(): readonly LocalInterface[] {
  return Object.values(networkInterfaces()).flatMap((list) =>
    (list ?? []).map(({ address, netmask }) => ({ address, netmask })),
  );
}

/** Empty if the lookup fails, so that the rule does not match. */
export async function lookupHost(request: HostLookup): Promise<readonly string[]> {
  try {
    // Both functions also read /etc/hosts, as PostgreSQL does.
    if (request.kind === "reverse_lookup") {
      return [(await lookupService(request.address, 0)).hostname];
    }
    return (await lookup(request.name, { all: true })).map(({ address }) => address);
  } catch {
    return [];
  }
}
