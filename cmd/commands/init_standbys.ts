/** `pgpool init --new-standbys`: servers that `pgpool rejoin` will create. */
import { ConfigError } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import { type Config, isUsed } from "../../core/config/schema.ts";
import { withNewStandbys } from "../../core/failover/diagnosis/new_standbys.ts";
import type { ProbeDeps } from "../../proxy/server/connection.ts";
import { readFailoverServers } from "./check_failover.ts";

/** Queries the existing servers, and predicts the reports of the new ones. */
export async function readPlannedServers(deps: ProbeDeps, newStandbys: readonly NodeId[]) {
  const config = deps.config();
  const backends = config.backends.map((each) =>
    newStandbys.includes(each.id) ? { ...each, port: 0 } : each,
  );
  const existing = { ...config, backends };
  const { servers, failures } = await readFailoverServers({ ...deps, config: () => existing });
  const hasPrimary = servers.some(({ primaryInfo }) => primaryInfo !== undefined);
  if (newStandbys.length > 0 && failures.length === 0 && !hasPrimary) {
    throw new ConfigError("--new-standbys requires a running primary", {
      hint: "Start the primary, and check its listen_addresses and its address in the URL.",
    });
  }
  return { servers: withNewStandbys(servers, newStandbys), failures };
}

/** The commands that create the standbys. They omit the password. */
export function rejoinCommands(config: Config, newStandbys: readonly NodeId[]): string {
  const backends = config.backends.filter(isUsed);
  const sources = backends
    .filter(({ id }) => !newStandbys.includes(id))
    .map(({ hostname, port }) => {
      const host = hostname.includes(":") ? `[${hostname}]` : encodeURIComponent(hostname);
      return `${host}:${port}`;
    });
  const url = `postgres://${encodeURIComponent(config.recovery_user)}@${sources.join()}`;
  return backends
    .filter(({ id }) => newStandbys.includes(id))
    .map(
      ({ hostname, port, application_name: name }) =>
        `On ${hostname}:  pgpool rejoin -D DATADIR -p ${port} --application-name ${name} ${url}\n`,
    )
    .join("");
}
