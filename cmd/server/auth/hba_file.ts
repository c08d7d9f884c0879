/**
 * Reads pool_hba.conf, and pool_ident.conf if a rule uses a map. The last valid version is backed
 * up next to pgpool_status. Startup with an invalid file uses the backup, just as a failed reload
 * keeps the current rules.
 */
import { closeSync, constants, fstatSync, openSync, readdirSync, readFileSync } from "node:fs";
import { basename, dirname } from "node:path";
import { z } from "zod";
import { type HbaCapabilities, type HbaSource, parseHba } from "../../../core/auth/hba.ts";
import { HbaRules } from "../../../core/auth/hba_index.ts";
import { type FileText, type HbaMessage, hbaContext } from "../../../core/auth/hba_tokens.ts";
import { parseIdentMaps } from "../../../core/auth/ident_map.ts";
import { ConfigError } from "../../../core/base/errors.ts";
import type { ConfigMessage } from "../../../core/config/conf_file.ts";
import { decodeConfText } from "../../../core/wire/conf_text.ts";
import { pamProblem } from "../../../proxy/auth/pam/library.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import { replaceFile } from "../process/status_store.ts";

type LoadedHba = {
  readonly rules: HbaRules;
  /** Warnings only. */
  readonly messages: readonly ConfigMessage[];
  /** Contents of the file and its includes, by path. */
  readonly texts: Readonly<Record<string, string>>;
};

/** @throws ConfigError listing every error with its line number */
export function readHbaFile(
  path: string,
  machine: Pick<HbaCapabilities, "tlsEnabled" | "canLookUpRoles">,
): LoadedHba {
  const texts: Record<string, string> = {};
  const readFile = (name: string): FileText => {
    try {
      const text = decodeConfText(readFileSync(name));
      texts[name] = text;
      return { text };
    } catch (error) {
      return fileProblem(name, error);
    }
  };
  const listFiles = (name: string) => {
    try {
      return readdirSync(name);
    } catch (error) {
      return fileProblem(name, error);
    }
  };
  const main = readFile(path);
  if ("reason" in main) {
    const { reason, hint } = main;
    throw new ConfigError(`could not open configuration file "${path}": ${reason}`, { hint });
  }
  const read = parseRules(main.text, { path, readFile, listFiles, pamProblem, ...machine });
  if (read.rules === undefined) throw toConfigError(read.messages);
  return { rules: read.rules, messages: read.messages.map(toLogMessage), texts };
}

/** Parses generated rules, which include no files. */
export function builtInHbaRules(text: string, ident = ""): HbaRules {
  const readFile = (name: string) =>
    name === "pool_ident.conf" ? { text: ident } : { reason: "No such file or directory" };
  const read = parseRules(text, { path: "(built-in)", readFile, tlsEnabled: true, pamProblem });
  if (read.rules === undefined) throw toConfigError(read.messages);
  return read.rules;
}

type ParseResult = {
  readonly rules: HbaRules | undefined;
  readonly messages: readonly HbaMessage[];
};

function parseRules(text: string, source: HbaSource & HbaCapabilities): ParseResult {
  const file = parseHba(text, source);
  if (!file.ok) return { rules: undefined, messages: file.messages };
  const mapped = file.rules.find(({ options }) => options.has("map"));
  if (mapped === undefined) return { rules: new HbaRules(file.rules), messages: file.messages };
  const path = `${source.path.slice(0, source.path.lastIndexOf("/") + 1)}pool_ident.conf`;
  const maps = source.readFile(path);
  if ("reason" in maps) {
    const message = `could not open user name map file "${path}": ${maps.reason}`;
    const context = hbaContext(mapped.path, mapped.line);
    return { rules: undefined, messages: [{ message, hint: maps.hint, context, fatal: true }] };
  }
  const ident = parseIdentMaps(maps.text, { ...source, path });
  const messages = [...file.messages, ...ident.messages];
  return { rules: ident.ok ? new HbaRules(file.rules, ident.lines) : undefined, messages };
}

/** The first error is the primary message, since the detail is not always shown. */
function toConfigError(messages: readonly HbaMessage[]): ConfigError {
  const configErrors = messages.filter(({ fatal }) => fatal);
  const lines = configErrors.map(({ message, context }) =>
    context === "" ? message : `${context}: ${message}`,
  );
  const [first = "", ...others] = lines;
  return new ConfigError(first, {
    detail: others.length === 0 ? undefined : others.join("\n"),
    hint: configErrors.find(({ hint }) => hint !== undefined)?.hint,
  });
}

const toLogMessage = ({ message, hint, context }: HbaMessage): ConfigMessage => ({
  severity: "LOG",
  message,
  hint,
  context,
});

/** Contents of pool_hba.conf and its includes, by path. */
const hbaBackupSchema = z.object({ path: z.string(), texts: z.record(z.string(), z.string()) });

/** Errors are ignored. Without a backup, startup with an invalid file rejects all logins. */
export function saveHbaBackup(backupPath: string, path: string, { texts }: LoadedHba): void {
  try {
    replaceFile(backupPath, JSON.stringify({ path, texts }), 0o600);
  } catch {
    // pgpool_status in the same directory fails too, and that is logged.
  }
}

/** The rules saved by `saveHbaBackup` for this path. Undefined without a trusted backup. */
export function loadHbaBackup(
  backupPath: string,
  path: string,
  options: { readonly tlsEnabled: boolean },
): HbaRules | undefined {
  try {
    const backup = hbaBackupSchema.parse(JSON.parse(readTrustedFile(backupPath)));
    if (backup.path !== path) return undefined;
    const readFile = (name: string): FileText => {
      const text = backup.texts[name];
      return text === undefined ? { reason: "No such file or directory" } : { text };
    };
    const listFiles = (directory: string) =>
      Object.keys(backup.texts)
        .filter((name) => dirname(name) === directory)
        .map((name) => basename(name));
    const source = { path, readFile, listFiles, ...options };
    return parseRules(backup.texts[path] ?? "", source).rules;
  } catch {
    return undefined; // missing or corrupt backup
  }
}

/** Empty unless only this user can have written the file. Others could plant rules in /tmp. */
function readTrustedFile(path: string): string {
  const file = openSync(path, constants.O_RDONLY | constants.O_NOFOLLOW);
  try {
    const stat = fstatSync(file);
    const isTrusted =
      stat.isFile() && (stat.mode & 0o777) === 0o600 && stat.uid === process.geteuid?.();
    return isTrusted ? readFileSync(file, "utf8") : "";
  } finally {
    closeSync(file);
  }
}
