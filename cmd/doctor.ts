/** `pgpool doctor` reads the files and asks the servers of an installation, and says what to change. */
import { accessSync, constants, statSync } from "node:fs";
import { dirname, join } from "node:path";
import {
  type Advice,
  diagnose,
  type Harm,
  inOrder,
  type ServerFacts,
} from "../core/cluster/diagnosis.ts";
import type { ConfigMessage } from "../core/config/conf_file.ts";
import { type BackendConfig, type Config, isUsed } from "../core/config/schema.ts";
import { queryRows } from "../proxy/backend_query.ts";
import { failingOf, reasonOf, withBackend } from "../proxy/cluster/connection.ts";
import { checkFiles, type ServerFiles } from "./check.ts";
import { replicationAsker, withServers, worldOf } from "./check_servers.ts";
import { defaultKeyFile } from "./default_paths.ts";
import { configuredHbaFile, locateConfig, setFlag } from "./load_config.ts";
import { remarksOnOpenFiles } from "./open_files.ts";
import { defineCommand } from "./options.ts";

export const doctorCommand = defineCommand({
  name: "pgpool doctor",
  brief: "look at a set-up as an expert would, and say what to change, the worst first",
  usage: ["[-f FILE] [-c NAME=VALUE]... [--json]"],
  flags: {
    "config-file": { short: "f", arg: "FILE", brief: "pgpool.conf; the others are beside it" },
    set: setFlag,
    json: { brief: "print one JSON document" },
    help: { short: "?", brief: "print this help" },
  },
  notes: `Logs in to every server as sr_check_user, and changes nothing. The exit code is 1 when clients are
harmed, or will be at the next failure.
`,
  help: { to: "stdout", exitCode: 0 },
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, _operands, call) {
    const { configFile, input } = locateConfig(values);
    const beside = (name: string) => join(dirname(configFile), name);
    const advice = await examine({
      configFile,
      input,
      hbaFile: configuredHbaFile({ configFile, input }) ?? beside("pool_hba.conf"),
      pcpFile: beside("pcp.conf"),
      keyFile: defaultKeyFile(),
    });
    if (values.json) call.out(`${JSON.stringify(advice)}\n`);
    else call.out(textOf(advice));
    return advice.some(({ harm }) => isSerious(harm)) ? 1 : 0;
  },
});

const isSerious = (harm: Harm): boolean => ["outage", "data", "failover"].includes(harm);

const titles: { readonly [H in Harm]: string } = {
  outage: "Clients cannot work",
  data: "Data are in danger",
  failover: "The next failure will hurt",
  load: "Trouble under load",
  blindness: "You will not see trouble",
  note: "Could be better",
};

function textOf(advice: readonly Advice[]): string {
  if (advice.length === 0) return "Nothing to say: all is as it should be.\n";
  return advice
    .map(({ harm, message, cure }, at) => {
      const isFirst = advice[at - 1]?.harm !== harm;
      const title = isFirst ? `${at === 0 ? "" : "\n"}${titles[harm]}\n` : "";
      return `${title}  * ${message}\n${cure === "" ? "" : `    ${cure}\n`}`;
    })
    .join("");
}

async function examine(files: ServerFiles): Promise<readonly Advice[]> {
  const { findings, loaded } = checkFiles(files);
  const inFiles = findings.flatMap(adviceOf);
  if (loaded === undefined || findings.some(({ severity }) => severity === "ERROR")) {
    return inOrder(inFiles);
  }
  const { config, mistake } = await withServers(loaded, files);
  if (mistake !== undefined) return inOrder([...inFiles, ...adviceOf(mistake)]);
  const servers: ServerFacts[] = [];
  const silent: Advice[] = [];
  const asked = config.backends.filter(isUsed).map(async (backend) => {
    try {
      servers[backend.id] = await ask(config, files, backend);
    } catch (error) {
      silent.push(notAsked(config, backend, error));
    }
  });
  await Promise.all(asked);
  const scripts = missingScripts(config);
  const limits = remarksOnOpenFiles(config).flatMap(adviceOf);
  const known = servers.filter((server) => server !== undefined);
  return inOrder([...inFiles, ...silent, ...diagnose(config, known), ...scripts, ...limits]);
}

function notAsked(config: Config, backend: BackendConfig, error: unknown): Advice {
  if (config.sr_check_user !== "" || failingOf(error) !== "alive") {
    return {
      harm: "outage",
      message: `${nameOf(backend)} does not let pgpool in: ${reasonOf(error)}`,
      cure: "See that it runs, and that sr_check_user may log in there.",
    };
  }
  const needsPrimary =
    config.backend_clustering_mode === "streaming_replication" &&
    config.backends.filter(isUsed).length > 1;
  return {
    harm: needsPrimary ? "outage" : "blindness",
    message: `${nameOf(backend)} answers, but sr_check_user is not set`,
    cure: "Set it to a role that may log in there.",
  };
}

function adviceOf({ severity, message, detail, hint }: ConfigMessage): readonly Advice[] {
  if (severity !== "ERROR" && severity !== "WARNING") return [];
  const cure = [detail, hint].filter((text) => text !== undefined).join(" ");
  return [{ harm: severity === "ERROR" ? "outage" : "load", message, cure }];
}

const nameOf = ({ id, hostname, port }: BackendConfig): string =>
  `backend ${id} (${hostname}:${port})`;

const LIMIT_MS = 5000;

const FACTS_QUERY = `
  SELECT current_setting('server_version_num'),
         pg_is_in_recovery(),
         current_setting('max_connections'),
         current_setting('superuser_reserved_connections')::int
           + coalesce(current_setting('reserved_connections', true)::int, 0),
         pg_has_role(current_user, 'pg_read_all_stats', 'MEMBER'),
         (SELECT system_identifier FROM pg_control_system()),
         extract(epoch FROM clock_timestamp()) * 1000,
         coalesce((SELECT setting FROM pg_settings WHERE name = 'idle_session_timeout'), '0'),
         current_setting('wal_level'),
         EXISTS (SELECT FROM pg_stat_wal_receiver),
         CASE WHEN pg_is_in_recovery() AND pg_last_wal_receive_lsn() <> pg_last_wal_replay_lsn()
              THEN extract(epoch FROM now() - pg_last_xact_replay_timestamp()) END`;

async function ask(
  config: Config,
  files: ServerFiles,
  backend: BackendConfig,
): Promise<ServerFacts> {
  const limit = { limitMs: LIMIT_MS, signal: new AbortController().signal };
  const world = worldOf(config, files);
  const [row = [], now = 0] = await withBackend(
    world,
    backend.id,
    replicationAsker(config),
    limit,
    async (server) => {
      const askedAt = Date.now();
      const [first] = await queryRows(server, FACTS_QUERY);
      return [first, (askedAt + Date.now()) / 2] as const;
    },
  );
  const number = (at: number) => Number(row[at] ?? 0);
  return {
    name: nameOf(backend),
    version: number(0),
    inRecovery: row[1] === "t",
    maxConnections: number(2),
    reservedConnections: number(3),
    readsStatistics: row[4] === "t",
    systemId: row[5] ?? "",
    clockAheadMs: number(6) - now,
    idleSessionTimeout: number(7),
    walLevel: row[8] ?? "",
    receives: row[9] === "t",
    delaySeconds: number(10),
  };
}

const scripts = [
  ...(["failover_command", "failback_command", "follow_primary_command", "fence_command"] as const),
  ...(["wd_escalation_command", "wd_de_escalation_command"] as const),
] as const;

/** Commands that begin with a path where no executable file is. */
function missingScripts(config: Config): readonly Advice[] {
  return scripts.flatMap((name): readonly Advice[] => {
    const [program = ""] = config[name].trim().split(/\s+/);
    if (!program.startsWith("/")) return [];
    const wrong = problemOf(program);
    if (wrong === undefined) return [];
    const message = `${name} cannot run: ${program} ${wrong}`;
    return [{ harm: "failover", message, cure: `Mend the path, or chmod +x ${program}.` }];
  });
}

function problemOf(program: string): string | undefined {
  try {
    if (!statSync(program).isFile()) return "is no file";
    accessSync(program, constants.X_OK);
    return undefined;
  } catch (error) {
    const { code } = error as { readonly code?: string };
    return code === "ENOENT" ? "does not exist" : "may not be run";
  }
}
