/**
 * `pgpool check` validates every file read at startup or reload, and reports all errors at once. It
 * writes nothing and connects to no server. check_start.ts covers directories and sockets.
 */
import { existsSync, readFileSync } from "node:fs";
import { ConfigError } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { hasAuthUser } from "../../core/config/auth_query.ts";
import { expiryWarnings } from "../../core/config/certificate_expiry.ts";
import { serverRule } from "../../core/config/checks.ts";
import type { ConfigMessage } from "../../core/config/conf_file.ts";
import { examineConfig, type Loaded, toMessage } from "../../core/config/load.ts";
import { directoryOf, resolvePath } from "../../core/config/path.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Impact } from "../../core/failover/diagnosis/diagnosis.ts";
import { pcpConfWarnings } from "../../core/pcp/conf_warnings.ts";
import { readBackendPasswordFile } from "../../proxy/server/passwords/file.ts";
import { fileProblem } from "../cli/file_problem.ts";
import { type ConfigInput, configSource, unreadableFile } from "../cli/load_config.ts";
import { readHbaFile } from "../server/auth/hba_file.ts";
import { PasswordFile } from "../server/auth/pool_passwd.ts";
import { readTlsFiles } from "../server/auth/tls_files.ts";
import { addressesOf } from "../server/process/listen_sockets.ts";
import { Watchdog } from "../server/watchdog/service.ts";

/** Undefined files are not checked. */
export type ServerFiles = {
  readonly configFile: string;
  readonly input?: ConfigInput;
  readonly hbaFile: string | undefined;
  readonly pcpFile: string | undefined;
  readonly keyFile: string | undefined;
};

/** `impact` is the category under which `doctor` lists it, if the severity does not imply that. */
export type Finding = ConfigMessage & { readonly impact?: Impact };

type CheckResult = {
  /** An ERROR would make startup or a reload fail. */
  readonly findings: readonly Finding[];
  /** The part of pgpool.conf that could be parsed. */
  readonly loaded: Pick<Loaded, "config" | "settings"> | undefined;
};

export function checkFiles(files: ServerFiles): CheckResult {
  const { configFile } = files;
  const unreadable = unreadableFile(configFile, files.input);
  if (unreadable !== undefined) {
    return { findings: [toMessage("ERROR", unreadable)], loaded: undefined };
  }
  const { config, settings, configErrors, messages } = examineConfig(
    configSource(configFile, files.input),
  );
  const errors: ConfigError[] = [...configErrors];
  const noServerError = serverRule(config, configFile);
  // After a parse error, the server may be defined on the invalid line.
  if (noServerError !== undefined && configErrors.length === 0) errors.push(noServerError);
  return {
    findings: [
      ...errors.map((error) => toMessage("ERROR", error)),
      ...messages,
      ...checksOf(config, files).flatMap(runCheck),
    ],
    loaded: { config, settings },
  };
}

/** Returns warnings, and throws ConfigError on an error. */
type Check = () => readonly Finding[];

const asSecurity = (message: ConfigMessage): Finding => ({ ...message, impact: "security" });

/** Checks of the startup requirements other than pgpool.conf. */
function checksOf(config: Config, files: ServerFiles): readonly Check[] {
  const { configFile, hbaFile, pcpFile, keyFile } = files;
  const pathOf = (name: string) => (name === "" ? "" : resolvePath(directoryOf(configFile), name));
  const checks: Check[] = [
    () => {
      const tls = readTlsFiles(config, pathOf);
      return tls
        ? [...tls.messages, ...expiryWarnings(tls.validities, Date.now())].map(asSecurity)
        : [];
    },
    () => {
      addressesOf(config); // validates unix_socket_group
      return [];
    },
  ];
  if (config.backend_password_file !== "") {
    checks.push(() => {
      const file = readBackendPasswordFile(pathOf(config.backend_password_file));
      if ("problem" in file) throw new ConfigError(file.problem);
      return [];
    });
  }
  if (keyFile !== undefined) {
    checks.push(() => {
      const log = new MessageList();
      openPasswordFile(config, files, log);
      return log.messages.map(asSecurity);
    });
  }
  if (config.enable_pool_hba && config.pgbouncer === undefined && hbaFile !== undefined) {
    const machine = { tlsEnabled: config.ssl, canLookUpRoles: hasAuthUser(config) };
    checks.push(() => readHbaFile(hbaFile, machine).messages);
  }
  const usesPcp = config.pcp_listen_addresses.length + config.pcp_socket_dir.length > 0;
  // HTTP works without pcp.conf: health checks need no login, and tokens replace one.
  const usesPcpFile = usesPcp || (config.http_port !== 0 && existsSync(pcpFile ?? ""));
  if (pcpFile !== undefined && usesPcpFile) checks.push(() => pcpUserWarnings(pcpFile));
  if (config.use_watchdog && config.pgpoolNodeId !== undefined) {
    checks.push(() => watchdogWarnings(config, pathOf));
  }
  return checks;
}

function runCheck(check: Check): readonly Finding[] {
  try {
    return check();
  } catch (error) {
    if (error instanceof ConfigError) return [toMessage("ERROR", error)];
    throw error;
  }
}

/** pool_passwd and its key. A missing pool_passwd counts as empty; a start would create it. */
export function openPasswordFile(config: Config, files: ServerFiles, log: Log): PasswordFile {
  const { configFile, keyFile } = files;
  const path = resolvePath(directoryOf(configFile), config.pool_passwd);
  const exists = config.pool_passwd !== "" && existsSync(path);
  const passwords = new PasswordFile(
    () => (exists ? path : ""),
    () => files.input?.urlSetup?.poolPasswd,
    () => config.pgbouncer?.authFile,
  );
  passwords.open(log, keyFile);
  return passwords;
}

function pcpUserWarnings(path: string): readonly ConfigMessage[] {
  try {
    return pcpConfWarnings(path, readFileSync(path));
  } catch (error) {
    const {
      reason,
      hint = "Create it with a line user:hash, or specify another file with pcp_file or -F.",
    } = fileProblem(path, error);
    const message = `PCP logins will fail: could not read "${path}": ${reason}`;
    return [{ severity: "WARNING", message, hint }];
  }
}

/** The watchdog checks its settings in its constructor, and does nothing else before `open`. */
function watchdogWarnings(
  config: Config,
  pathOf: (name: string) => string,
): readonly ConfigMessage[] {
  const log = new MessageList();
  new Watchdog({
    config: () => config,
    discardsStatus: false,
    pathOf,
    onQuorum: () => {},
    log,
    query: async () => false,
  });
  return log.messages;
}

/** Collects log messages in memory. */
export class MessageList implements Log {
  readonly messages: ConfigMessage[] = [];

  enabled(): boolean {
    return true;
  }

  write(...[severity, message, fields]: Parameters<Log["write"]>): void {
    this.messages.push({ severity, message, ...fields });
  }

  as(): Log {
    return this;
  }
}
