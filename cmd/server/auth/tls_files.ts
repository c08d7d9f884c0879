/** Reads and checks the files that the `ssl_*` and `backend_ssl*` parameters name. */

import { execFileSync } from "node:child_process";
import { createPrivateKey } from "node:crypto";
import { existsSync, readdirSync, readFileSync, statSync } from "node:fs";
import { resolve } from "node:path";
import { getCACertificates } from "node:tls";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Validity } from "../../../core/config/certificate_expiry.ts";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  DEFAULT_TLS_PROFILE,
  tlsOverridesOf,
  tlsProfileOf,
} from "../../../core/config/server_tls.ts";
import type { TlsProfiles } from "../../../proxy/server/address.ts";
import type { ClientTls, ServerTls } from "../../../proxy/transport/conn.ts";
import type { BackendTls } from "../../../proxy/transport/handshake.ts";
import {
  backendTlsOf,
  backendValiditiesOf,
  clientTlsOf,
  hasCertificate,
  hasCutOffCertificate,
  indentationIn,
  misplacedIn,
  serverTlsOf,
  type TlsConfig,
  type TlsExtras,
  validitiesOf,
} from "../../../proxy/transport/tls.ts";
import { accountName, fileProblem } from "../../cli/file_problem.ts";
import { type PreloadedTls, preloadedText } from "./preloaded_tls.ts";

export type TlsParameters = TlsConfig &
  Pick<Config, "ssl" | "ssl_passphrase_command"> &
  Partial<Pick<Config, "nodeTls" | "pools">>;

export type LoadedTls = {
  /** Undefined when neither `ssl_cert` nor `ssl_key` is set: then only connections to servers use TLS. */
  readonly frontendTls: ServerTls | undefined;
  readonly backendTls: BackendTls | undefined;
  readonly tlsProfiles?: TlsProfiles | undefined;
  /** For LDAP servers and other pgpools, to which `backend_ssl*` does not apply. */
  readonly peerTls: ClientTls | undefined;
  readonly validities: readonly Validity[];
  readonly messages: readonly ConfigMessage[];
};

/**
 * Undefined if TLS is disabled. `pathOf` resolves paths from pgpool.conf. `current` is the previous
 * result, on a reload.
 *
 * @throws ConfigError that names the parameter, the file and the cause
 */
export function readTlsFiles(
  config: TlsParameters,
  pathOf: (name: string) => string,
  current?: LoadedTls,
  preloaded?: PreloadedTls,
): LoadedTls | undefined {
  const reader = readerOf(pathOf, preloaded);
  const frontend = config.ssl ? readSslFiles(config, reader, current) : undefined;
  const backend = readBackendFiles(config, reader);
  const overrides = readOverrides(config, reader, frontend?.peerTls);
  // Clients of a changed or removed entry still connect and cancel with its old profile.
  const tlsProfiles = new Map(current?.tlsProfiles);
  for (const [profile, files] of overrides) tlsProfiles.set(profile, files?.backendTls);
  if (frontend === undefined && backend === undefined && tlsProfiles.size === 0) return undefined;
  const all = [frontend, backend, ...overrides.values()];
  return {
    frontendTls: frontend?.frontendTls,
    backendTls: config.backend_sslmode ? backend?.backendTls : frontend?.peerTls,
    peerTls: frontend?.peerTls,
    tlsProfiles,
    validities: distinct(all.flatMap((files) => files?.validities ?? [])),
    messages: distinct([reader, ...all].flatMap((files) => files?.messages ?? [])),
  };
}

/** Several profiles may use the same file. */
const distinct = <T>(items: readonly T[]): readonly T[] => [
  ...new Map(items.map((item) => [JSON.stringify(item), item])).values(),
];

type BackendFiles = Pick<LoadedTls, "backendTls" | "validities" | "messages">;

/** The files of nodes and pools_file entries with their own settings, by profile. */
function readOverrides(
  config: TlsParameters,
  reader: Reader,
  peerTls: ClientTls | undefined,
): ReadonlyMap<string, BackendFiles | undefined> {
  const servers = [
    ...(config.nodeTls ?? []).map(({ id, tls }) => [`node ${id}`, tls] as const),
    ...[...(config.pools?.databases ?? [])].map(
      ([name, entry]) => [`entry "${name}"`, entry] as const,
    ),
  ];
  const profiles = new Map<string, BackendFiles | undefined>();
  for (const [server, options] of servers) {
    const profile = tlsProfileOf(config, options);
    if (profile === DEFAULT_TLS_PROFILE || profiles.has(profile)) continue;
    const own = { ...config, ...tlsOverridesOf(config, options) };
    try {
      profiles.set(profile, readBackendFiles(own, reader));
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      const { message, detail = message, hint } = error;
      throw new ConfigError(`invalid TLS settings for ${server}`, { detail, hint, cause: error });
    }
    if (own.backend_sslmode || peerTls === undefined) continue;
    // Without an sslmode, `ssl = on` decides.
    const backendTls = { ...peerTls, isDirect: own.backend_sslnegotiation === "direct" };
    profiles.set(profile, { backendTls, validities: [], messages: [] });
  }
  return profiles;
}

function readBackendFiles(config: TlsParameters, reader: Reader): BackendFiles | undefined {
  try {
    const backendTls = backendTlsOf(config, reader.read, () => systemCas(reader));
    if (backendTls === undefined) return undefined;
    const messages = config.backend_sslkey ? keyWarnings(reader.pathOf(config.backend_sslkey)) : [];
    return { backendTls, validities: backendValiditiesOf(config, backendTls), messages };
  } catch (error) {
    if (error instanceof ConfigError) throw error;
    throw setupError("could not initialise TLS to servers", error);
  }
}

/** SSL_CERT_FILE overrides the store, as in OpenSSL. Minimal containers have none and get the runtime's CAs. */
function systemCas(reader: Reader): string {
  const { SSL_CERT_FILE: file } = process.env;
  if (!file) return getCACertificates("system").join("\n") || getCACertificates().join("\n");
  const text = reader.read(resolve(file));
  if (!hasCertificate(text)) throw new Error(`SSL_CERT_FILE "${file}" contains no certificate`);
  return text;
}

function readSslFiles(
  config: TlsParameters,
  reader: Reader,
  current: LoadedTls | undefined,
): Omit<LoadedTls, "backendTls"> {
  // Each file is read once, so that all checks see the same text even while it is being replaced.
  const texts = new Map<string, string>();
  const read = (name: string) => {
    const text = texts.get(name) ?? reader.read(name);
    texts.set(name, text);
    return text;
  };
  const messages: ConfigMessage[] = [];
  try {
    const extras: TlsExtras = {
      caDirectory: certificateFiles(reader.pathOf(config.ssl_ca_cert_dir), messages),
      passphrase: passphraseOf(config, () => read(config.ssl_key), current),
    };
    const peerTls = clientTlsOf(config, read, extras);
    if (config.ssl_ca_cert !== "")
      messages.push(...caWarnings(read(config.ssl_ca_cert), config.ssl_ca_cert));
    if (config.ssl_cert === "" && config.ssl_key === "") {
      const validities = validitiesOf(config, read, extras);
      messages.push(noClientTlsWarning);
      return { frontendTls: undefined, peerTls, validities, messages };
    }
    const frontendTls = serverTlsOf(config, read, extras);
    return {
      frontendTls,
      peerTls,
      validities: validitiesOf(config, read, extras),
      messages: [
        ...messages,
        ...chainWarnings(read(config.ssl_cert), config.ssl_cert),
        ...keyWarnings(reader.pathOf(config.ssl_key)),
      ],
    };
  } catch (error) {
    throw setupError("could not initialise TLS, which ssl = on requires", error);
  }
}

function setupError(message: string, error: unknown): ConfigError {
  const cause = error instanceof Error ? error.cause : undefined;
  return new ConfigError(message, {
    detail: error instanceof Error ? error.message : String(error),
    hint: cause instanceof ConfigError ? cause.hint : undefined,
    cause: error,
  });
}

const noClientTlsWarning: ConfigMessage = {
  severity: "WARNING",
  message: "clients are served without TLS, as ssl_cert and ssl_key are not set",
  hint: "ssl = on without them encrypts only the connections to PostgreSQL.",
};

/** Warns about a certificate in ssl_cert that is not sent to clients. */
function chainWarnings(text: string, name: string): readonly ConfigMessage[] {
  const indentation = indentationIn(text);
  if (indentation === undefined) return [];
  const message = `a certificate in ssl_cert "${name}" is ignored: ${indentation}`;
  return [{ severity: "WARNING", message }];
}

/** Warns about ignored certificates in ssl_ca_cert. */
function caWarnings(text: string, name: string): readonly ConfigMessage[] {
  const file = `ssl_ca_cert "${name}"`;
  if (!hasCertificate(text)) {
    const message = `${file} has no complete certificate, so only the CAs in ssl_ca_cert_dir are trusted`;
    return [{ severity: "WARNING", message, detail: indentationIn(text) }];
  }
  const misplaced = misplacedCertWarnings(text, file);
  if (!hasCutOffCertificate(text)) return misplaced;
  const message = `a certificate in ${file} is truncated and is ignored`;
  return [{ severity: "WARNING", message }, ...misplaced];
}

const misplacedCertWarnings = (text: string, file: string): readonly ConfigMessage[] =>
  misplacedIn(text).map(({ line }) => ({
    severity: "WARNING",
    message: `the certificate in line ${line} of ${file} is ignored: -----BEGIN must start the line`,
    hint: "This CA is not trusted until you remove the leading spaces or other characters.",
  }));

type Reader = ReturnType<typeof readerOf>;

/** Falls back to the preloaded copy of a root-only file, and adds a warning to `messages`. */
function readerOf(pathOf: (name: string) => string, preloaded: PreloadedTls | undefined) {
  const messages: ConfigMessage[] = [];
  const read = (name: string): string => {
    const path = pathOf(name);
    try {
      return readFileSync(path, "utf8");
    } catch (error) {
      const { reason, hint } = fileProblem(path, error);
      const text = preloadedText(preloaded, path);
      if (text === undefined)
        throw new ConfigError(`could not read "${path}": ${reason}`, { hint, cause: error });
      const message = `"${path}" was read as root at startup and cannot be reloaded`;
      messages.push({ severity: "WARNING", message, hint });
      return text;
    }
  };
  return { pathOf, read, messages };
}

/** Warns of a key that others can read. PostgreSQL refuses such a key, and Pgpool-II only warns. */
function keyWarnings(path: string): readonly ConfigMessage[] {
  if (!existsSync(path)) return []; // preloaded from a root-only directory
  const { mode, uid } = statSync(path);
  const forbidden = uid === 0 ? 0o037 : 0o077;
  if ((mode & forbidden) === 0) return [];
  return [
    {
      severity: "WARNING",
      message: `private key file "${path}" has group or world access`,
      detail: `It is owned by ${accountName(uid)} and has mode 0${(mode & 0o777).toString(8)}.`,
      hint: `Anyone who can read the key can impersonate this server: chmod 600 ${path}`,
    },
  ];
}

/** The certificates in ssl_ca_cert_dir. As with OpenSSL, files that cannot be read are left out. */
function certificateFiles(
  directory: string,
  messages: ConfigMessage[],
): readonly string[] | undefined {
  if (directory === "") return undefined;
  const texts: string[] = [];
  for (const name of namesIn(directory)) {
    const path = `${directory}/${name}`;
    try {
      if (!statSync(path).isFile()) continue;
      const text = readFileSync(path, "utf8");
      texts.push(text);
      messages.push(...misplacedCertWarnings(text, `"${path}" in ssl_ca_cert_dir`));
    } catch (error) {
      const { reason, hint } = fileProblem(path, error);
      const message = `"${path}" in ssl_ca_cert_dir is ignored: ${reason}`;
      messages.push({ severity: "WARNING", message, hint });
    }
  }
  return texts;
}

function namesIn(directory: string): readonly string[] {
  try {
    return readdirSync(directory);
  } catch (error) {
    const { reason, hint } = fileProblem(directory, error);
    throw new ConfigError(`could not read ssl_ca_cert_dir "${directory}": ${reason}`, { hint });
  }
}

/** Applies to ssl_passphrase_command on a reload only. */
const PASSPHRASE_TIMEOUT_MS = 5000;

/**
 * Runs ssl_passphrase_command, where `%p` is the prompt and `%%` a percent sign. It blocks the
 * event loop, so a reload runs it only if the cached passphrase fails.
 */
function passphraseOf(
  { ssl_passphrase_command }: TlsParameters,
  readKey: () => string,
  current: LoadedTls | undefined,
): string | undefined {
  if (ssl_passphrase_command === "") return undefined;
  const cached = current?.frontendTls?.passphrase;
  if (cached !== undefined && decryptsKey(cached, readKey)) return cached;
  const prompt = "Enter PEM pass phrase:";
  const command = ssl_passphrase_command.replace(/%(.)/g, (whole, letter) =>
    letter === "p" ? prompt : letter === "%" ? "%" : whole,
  );
  const limit = current && ({ timeout: PASSPHRASE_TIMEOUT_MS, killSignal: "SIGKILL" } as const);
  try {
    const output = execFileSync("/bin/sh", ["-c", command], { encoding: "utf8", ...limit });
    return output.replace(/\r?\n$/, "");
  } catch (error) {
    // The message of the error quotes the command, which may contain the passphrase.
    const { code, status, signal } = error as { code?: string; status?: number; signal?: string };
    throw new Error(
      code === "ETIMEDOUT"
        ? `ssl_passphrase_command took more than ${PASSPHRASE_TIMEOUT_MS / 1000} seconds`
        : `ssl_passphrase_command has failed: ${code ?? signal ?? `exit code ${status}`}`,
    );
  }
}

function decryptsKey(passphrase: string, readKey: () => string): boolean {
  try {
    createPrivateKey({ key: readKey(), passphrase });
    return true;
  } catch {
    return false;
  }
}
