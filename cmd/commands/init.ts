/** `pgpool init URL...` saves the configuration that `pgpool serve URL...` would run. */
import { existsSync } from "node:fs";
import { join, resolve } from "node:path";
import { formatSetting, type Setting } from "../../core/config/conf_file.ts";
import { clientUrl, type Section } from "../../core/config/from_urls.ts";
import { parseOverrides, resolveOverrides } from "../../core/config/overrides.ts";
import { createFiles } from "../cli/create_files.ts";
import { filelessInput, loadStartupConfig, setFlag } from "../cli/load_config.ts";
import { type Command, defineCommand, usageError } from "../cli/options.ts";
import { maskProcessTitle } from "../cli/process_title.ts";
import { createProbeDeps } from "./check_servers.ts";
import { formatAdvice } from "./doctor_format.ts";
import { PCP_USER, pcpFiles, planFailover } from "./init_failover.ts";
import { readUrlSetup, testLogins } from "./url_setup.ts";

const flags = {
  directory: { short: "d", arg: "DIRECTORY", brief: "output directory (default: the current one)" },
  set: setFlag,
  failover: { brief: "set up built-in promotion, and print which failures it covers" },
  synchronous: {
    arg: "MODE",
    brief: "with --failover, manage synchronous replication: on or strict",
  },
  endpoints: { brief: "the URLs are a writer endpoint, then reader endpoints" },
  "no-connect": { brief: "do not test the login to the servers" },
  help: { short: "h", brief: "print this help" },
} as const;

export const initCommand: Command<typeof flags> = defineCommand({
  name: "pgpool init",
  brief: "write pgpool.conf, pool_hba.conf and pool_passwd for connection URLs",
  usage: ["[-d DIRECTORY] [-c NAME=VALUE]... [--failover | [--endpoints] [--no-connect]] URL..."],
  flags,
  notes: `The configuration is the one that "pgpool serve URL..." runs. pcp.conf and pcppass hold a login for
"pgpool pcp". The files have mode 0600. Existing files are never overwritten. --failover needs a
superuser, in the URL or as recovery_user. It writes nothing if a promotion would not work.
`,
  misuse: { show: "hint", to: "stderr", exitCode: 2 },
  async run(values, urls, call) {
    maskProcessTitle();
    if (urls.length === 0) return usageError(initCommand, call, "a connection URL is required");
    const directory = resolve(values.directory ?? ".");
    const configFile = join(directory, "pgpool.conf");
    const promotes = values.failover === true;
    for (const flag of ["no-connect", "endpoints"] as const) {
      if (promotes && values[flag])
        return usageError(initCommand, call, `--failover cannot be combined with --${flag}`);
    }
    if (values.synchronous !== undefined && !promotes)
      return usageError(initCommand, call, "--synchronous requires --failover");
    if (!["off", "on", "strict"].includes(values.synchronous ?? "off"))
      return usageError(initCommand, call, "--synchronous must be off, on or strict");
    const derive = (hasEndpoints: boolean) => {
      const setup = readUrlSetup(urls, values.set ?? [], call, { promotes, hasEndpoints });
      const input = filelessInput(parseOverrides(process.env, values.set ?? []), setup);
      const files = {
        configFile,
        input,
        hbaFile: undefined,
        pcpFile: undefined,
        keyFile: undefined,
      };
      return { setup, input, files, config: loadStartupConfig(configFile, input) };
    };
    const given = derive(values.endpoints === true);
    const tested = values["no-connect"]
      ? undefined
      : await testLogins(given.config, given.files, call);
    const { setup, input, files, config } = tested?.foundEndpoints ? derive(true) : given;
    const configWith = (more: readonly Section[]) => {
      const extended = { ...setup, sections: [...setup.sections, ...more] };
      return loadStartupConfig(configFile, filelessInput(input.overrides, extended));
    };
    const failover = promotes
      ? await planFailover(createProbeDeps(config, files), configWith, values.synchronous)
      : undefined;
    const overrides = resolveOverrides(input.overrides, input.builtIn ?? []).settings;
    const isOverridden = (name: string) => overrides.some((setting) => setting.name === name);
    const hasOwnPcpUsers =
      isOverridden("pcp_file") ||
      ["pcp.conf", "pcppass"].some((name) => existsSync(join(directory, name)));
    const hasOwnPcp =
      hasOwnPcpUsers || ["pcp_listen_addresses", "pcp_socket_dir"].some(isOverridden);
    const sections = failover
      ? [...failover.sections, PATHS, LOCAL_PCP]
      : [PATHS, hasOwnPcp ? NO_SOCKETS : optionalPcp(config.port)];
    const contents = {
      "pgpool.conf": formatConfig([...setup.sections, ...sections], overrides),
      "pool_hba.conf": setup.hba,
      pool_passwd: setup.poolPasswd,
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
    call.out(`Wrote ${names} to ${directory}
Start pgpool:  pgpool serve -f ${configFile}
Connect to:    ${clientUrl(setup, config)}
`);
    if ("pcppass" in contents) call.out(`Show status:   pgpool pcp status -f ${configFile}\n`);
    if (failover === undefined) return 0;
    const { pcp_socket_dir, pcp_port } = configWith(sections);
    const pcpOptions = `-h ${pcp_socket_dir[0] ?? "localhost"} -p ${pcp_port} -U ${PCP_USER}`;
    call.out(`Switch over:   PCPPASSFILE=${join(directory, "pcppass")} pgpool pcp promote_node ${pcpOptions} -s -n NODE

${formatAdvice(failover.advice)}`);
    return 0;
  },
});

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

/** An override replaces the generated line, so that each parameter appears once. */
function formatConfig(sections: readonly Section[], overrides: readonly Setting[]): string {
  const overridden = new Map(overrides.map(({ name, value }) => [name, value]));
  const others = [...overridden].filter(([name]) => !sections.some(({ values }) => name in values));
  const extra = { comment: "Other parameters", values: Object.fromEntries(others) };
  return (others.length === 0 ? sections : [...sections, extra])
    .map(({ comment, values }) => {
      const lines = Object.entries(values).map(([name, value]) =>
        formatSetting(name, overridden.get(name) ?? String(value)),
      );
      return `# ${comment}\n${lines.join("\n")}\n`;
    })
    .join("\n");
}
