/** `pgpool init URL...` saves the configuration that `pgpool serve URL...` would run. */
import { existsSync } from "node:fs";
import { join, resolve } from "node:path";
import { formatSetting, type Setting } from "../../core/config/conf_file.ts";
import { clientUrl, type Section } from "../../core/config/from_urls.ts";
import { AUTO_NODE_ID } from "../../core/config/node_id.ts";
import { parseOverrides, resolveOverrides } from "../../core/config/overrides.ts";
import { createFiles } from "../cli/create_files.ts";
import { filelessInput, loadStartupConfig, setFlag } from "../cli/load_config.ts";
import { type Command, defineCommand, usageError, type Values } from "../cli/options.ts";
import { maskProcessTitle } from "../cli/process_title.ts";
import { createProbeDeps } from "./check_servers.ts";
import { formatAdvice } from "./doctor_format.ts";
import { PCP_USER, pcpFiles, planFailover } from "./init_failover.ts";
import { etcdPrefixSection, pgpoolSections } from "./init_pgpools.ts";
import { rejoinCommands } from "./init_standbys.ts";
import { readUrlSetup, testLogins } from "./url_setup.ts";
import { requireServerTrust } from "./url_trust.ts";

const flags = {
  directory: { short: "d", arg: "DIRECTORY", brief: "output directory (default: the current one)" },
  set: setFlag,
  failover: { brief: "set up built-in promotion, and print which failures it covers" },
  synchronous: {
    arg: "MODE",
    brief: "with --failover, synchronous_mode: on, strict, or off, which can lose commits",
  },
  "new-standbys": {
    brief: 'with --failover, unreachable servers are standbys that "pgpool rejoin" will create',
  },
  pgpools: { arg: "HOST,...", brief: "with --failover, configure a pgpool on each of these hosts" },
  etcd: {
    arg: "URL,...",
    brief: "with --pgpools, use these etcd endpoints instead of the watchdog protocol",
  },
  endpoints: { brief: "the URLs are a writer endpoint, then reader endpoints" },
  "no-connect": { brief: "do not test the login to the servers" },
  help: { short: "h", brief: "print this help" },
} as const;

export const initCommand: Command<typeof flags> = defineCommand({
  name: "pgpool init",
  brief: "write pgpool.conf, pool_hba.conf and pool_passwd for connection URLs",
  usage: [
    "[-d DIRECTORY] [-c NAME=VALUE]... [--endpoints] [--no-connect] URL...",
    "--failover [OPTION]... URL...",
  ],
  flags,
  notes: `The configuration is the one that "pgpool serve URL..." runs. pcp.conf and pcppass hold a login for
"pgpool pcp". The files have mode 0600. Existing files are never overwritten. --failover needs a
superuser, in the URL or as recovery_user. It writes nothing if a promotion would not work.
--synchronous defaults to on, or to strict if the primary already has synchronous_standby_names.

--pgpools needs three hosts, or two with --etcd. Copy the directory unchanged to each host before the
first start. Each pgpool finds its node ID by its address; if it cannot, write the number to
pgpool_node_id. The pgpools accept clients on all addresses, and use TCP port 9000 (wd_portN) and,
without etcd, UDP port 9694 (heartbeat_portN). A new standby must be named serverN, where N is its
position in the URLs, from 0.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, urls, call) {
    maskProcessTitle();
    if (urls.length === 0) return usageError(initCommand, call, "a connection URL is required");
    const directory = resolve(values.directory ?? ".");
    const configFile = join(directory, "pgpool.conf");
    const promotes = values.failover === true;
    const problem = invalidOption(values);
    if (problem !== undefined) return usageError(initCommand, call, problem);
    const derive = (hasEndpoints: boolean) => {
      const single = readUrlSetup(urls, values.set ?? [], call, { promotes, hasEndpoints });
      const overrides = parseOverrides(process.env, values.set ?? []);
      const inputWith = (more: readonly Section[]) => ({
        ...filelessInput(overrides, { ...single, sections: [...single.sections, ...more] }),
        // This host need not be one of the pgpools, and the checks are the same for each.
        nodeId: 0,
      });
      const load = (more: readonly Section[]) => loadStartupConfig(configFile, inputWith(more));
      const cluster =
        values.pgpools === undefined ? [] : pgpoolSections(values.pgpools, values.etcd, load([]));
      const input = inputWith(cluster);
      const files = {
        configFile,
        input,
        hbaFile: undefined,
        pcpFile: undefined,
        keyFile: undefined,
      };
      const setup = { ...single, sections: [...single.sections, ...cluster] };
      const configWith = (more: readonly Section[]) => load([...cluster, ...more]);
      return { setup, input, files, configWith, config: configWith([]) };
    };
    const given = derive(values.endpoints === true);
    const tested = values["no-connect"]
      ? undefined
      : await testLogins(given.config, given.files, call, {
          expectsOutages: values["new-standbys"] === true,
        });
    const { setup, input, files, config, configWith } = tested?.foundEndpoints
      ? derive(true)
      : given;
    if (tested && setup.admitsWithoutPassword && config.hba_file === "")
      await requireServerTrust(config, files, tested);
    const newStandbys = (values["new-standbys"] && tested?.down) || [];
    const overrides = resolveOverrides(input.overrides, input.builtIn ?? []).settings;
    const overrideOf = (name: string) => overrides.findLast((each) => each.name === name)?.value;
    const failover = promotes
      ? await planFailover(
          createProbeDeps(config, files),
          configWith,
          values.synchronous ?? overrideOf("synchronous_mode"),
          newStandbys,
        )
      : undefined;
    const isOverridden = (name: string) => overrideOf(name) !== undefined;
    const hasOwnPcpUsers =
      isOverridden("pcp_file") ||
      ["pcp.conf", "pcppass"].some((name) => existsSync(join(directory, name)));
    const hasOwnPcp =
      hasOwnPcpUsers || ["pcp_listen_addresses", "pcp_socket_dir"].some(isOverridden);
    const etcdPrefix =
      values.etcd !== undefined && failover?.systemIdentifier !== undefined
        ? [etcdPrefixSection(failover.systemIdentifier)]
        : [];
    const sections = failover
      ? [...etcdPrefix, ...failover.sections, PATHS, LOCAL_PCP]
      : [PATHS, hasOwnPcp ? NO_SOCKETS : optionalPcp(config.port)];
    const contents = {
      "pgpool.conf": formatConfig([...setup.sections, ...sections], overrides),
      "pool_hba.conf": setup.hba,
      pool_passwd: setup.poolPasswd,
      ...(values.pgpools !== undefined && { pgpool_node_id: `${AUTO_NODE_ID}\n` }),
      ...(failover ? pcpFiles(PCP_USER) : !hasOwnPcpUsers && pcpFiles(PLAIN_PCP_USER)),
    };
    createFiles(directory, contents);
    for (const warning of setup.warnings) call.err(`WARNING:  ${warning}\n`);
    for (const option of ["sslrootcert", "sslcrl", "sslcert", "sslkey"] as const) {
      const path = config[`backend_${option}`];
      if (path !== "" && path !== "system" && !existsSync(resolve(directory, path)))
        call.err(`WARNING:  ${option} file "${path}" does not exist\n`);
    }
    const names = new Intl.ListFormat("en-GB").format(Object.keys(contents));
    call.out(`Wrote ${names} to ${directory}\n`);
    if (newStandbys.length > 0)
      call.out(
        `Create the standbys, which are not reachable yet:\n${rejoinCommands(configWith(sections), newStandbys)}`,
      );
    if (values.pgpools !== undefined) call.out(`Copy the directory to each of ${values.pgpools}\n`);
    call.out(`Start pgpool:  pgpool serve -f ${configFile}
Connect to:    ${clientUrl(setup, config)}
`);
    if ("pcppass" in contents) call.out(`Show status:   pgpool pcp status -f ${configFile}\n`);
    if (failover === undefined) return 0;
    call.out(`Switch over:   pgpool pcp promote_node -f ${configFile} -s -n NODE

${formatAdvice(failover.advice)}`);
    return 0;
  },
});

function invalidOption(values: Values<typeof flags>): string | undefined {
  for (const flag of ["no-connect", "endpoints"] as const) {
    if (values.failover && values[flag]) return `--failover cannot be combined with --${flag}`;
  }
  for (const flag of ["synchronous", "new-standbys", "pgpools"] as const) {
    if (!values.failover && values[flag] !== undefined) return `--${flag} requires --failover`;
  }
  if (values.etcd !== undefined && values.pgpools === undefined) return "--etcd requires --pgpools";
  if (!["off", "on", "strict"].includes(values.synchronous ?? "on"))
    return "--synchronous must be off, on or strict";
  return undefined;
}

const PATHS: Section = {
  comment: "Paths are relative to the directory of this file.",
  values: {
    hba_file: "pool_hba.conf",
    pcp_file: "pcp.conf",
    pid_file_name: "pgpool.pid",
    work_dir: ".",
  },
};

const NO_SOCKETS: Section = {
  comment: "Unix sockets and PCP are off. Remove these lines to enable them; PCP needs pcp.conf.",
  values: { unix_socket_directories: "", pcp_listen_addresses: "", pcp_socket_dir: "" },
};

/** Not `admin`, which the operator may append to pcp.conf with another password. */
const PLAIN_PCP_USER = "pgpool";

/** The default ports differ by this much. Instances on one host then get different PCP sockets. */
const PCP_PORT_OFFSET = 101;
const PORT_MIN = 1025;

const LOCAL_PCP: Section = {
  comment: "Clients use only TCP, and PCP only a Unix socket.",
  values: { unix_socket_directories: "", pcp_listen_addresses: "", pcp_socket_dir: "/tmp" },
};

/** PCP was not requested, so a read-only /tmp or another instance must not prevent the start. */
const optionalPcp = (port: number): Section => ({
  comment: LOCAL_PCP.comment,
  values: {
    ...LOCAL_PCP.values,
    pcp_required: "off",
    ...(port - PCP_PORT_OFFSET >= PORT_MIN && { pcp_port: port - PCP_PORT_OFFSET }),
  },
});

/** An override or a later section replaces a line, so that each parameter appears once. */
function formatConfig(sections: readonly Section[], overrides: readonly Setting[]): string {
  const overridden = new Map(overrides.map(({ name, value }) => [name, value]));
  const others = [...overridden].filter(([name]) => !sections.some(({ values }) => name in values));
  const extra = { comment: "Other parameters", values: Object.fromEntries(others) };
  return (others.length === 0 ? sections : [...sections, extra])
    .flatMap(({ comment, values }, at) => {
      const lines = Object.entries(values)
        .filter(([name]) => !sections.slice(at + 1).some((later) => name in later.values))
        .map(([name, value]) => formatSetting(name, overridden.get(name) ?? String(value)));
      return lines.length === 0 ? [] : `# ${comment}\n${lines.join("\n")}\n`;
    })
    .join("\n");
}
