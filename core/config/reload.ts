/** Reloads the configuration atomically. */

import { ConfigError } from "../base/errors.ts";
import { type NodeId, nodeId } from "../base/state.ts";
import { buildConfig } from "./build.ts";
import { findViolations } from "./checks.ts";
import type { ConfigMessage, Setting } from "./conf_file.ts";
import {
  type ConfigSource,
  type Loaded,
  readLines,
  readPools,
  socketDirectoryOf,
  toMessage,
  unimplementedWarnings,
  unknownName,
  withLocation,
} from "./load.ts";
import { type Config, isUsed } from "./schema.ts";
import { onlyServerOf } from "./server_move.ts";
import {
  type Assignment,
  keyOf,
  readSetting,
  type SettingEntry,
  type Settings,
  settingValue,
  type Target,
  takesEffect,
  targetOf,
} from "./settings.ts";
import { initialValue } from "./value.ts";

type Reloaded = Loaded & {
  /** The parameters whose value has changed, with their indexes. */
  readonly changed: readonly string[];
  /** Newly added backends, which start as down. */
  readonly added: readonly NodeId[];
  /** A message for each change that needs a restart. */
  readonly unapplied: readonly string[];
  /** The error that rejected the reload. Further errors are in `messages`. */
  readonly refusal?: ConfigError;
};

/**
 * Never throws for bad file contents: a syntax error, invalid value or rule violation leaves the
 * configuration unchanged. Parameters that need a restart are ignored. A reloadable parameter
 * removed from the file reverts to its default.
 *
 * `isDown` is needed because a server's data directory can change only while it is down.
 */
export function reloadConfig(
  old: Loaded,
  source: ConfigSource,
  isDown: (id: NodeId) => boolean,
): Reloaded {
  const { settings: lines, configErrors, messages, isRead } = readLines(source);
  const refusedFor = (refusal: ConfigError, others: readonly ConfigError[] = []): Reloaded => {
    const warnings = others.map((error) => toMessage("WARNING", error));
    return { ...old, messages: warnings, changed: [], added: [], unapplied: [], refusal };
  };
  const [first, ...others] = configErrors;
  if (first !== undefined) return refusedFor(first, others);
  if (!isRead) {
    return refusedFor(new ConfigError(`could not open configuration file "${source.file}"`));
  }
  // The file may have been truncated by an editor or a full disk, and so may also lack the access
  // control settings.
  if (old.config.backends.some(isUsed) && !lines.some(namesServer)) {
    const message = `no PostgreSQL server is defined in configuration file "${source.file}"`;
    return refusedFor(new ConfigError(message));
  }

  const settings = new Map(old.settings);
  const errors: ConfigError[] = [];
  const mayMove = mayChangeServers(old.config, lines);
  const isReplaced = (id: NodeId) =>
    ADDRESS_NAMES.some(
      (name) => settings.get(name + id)?.value !== old.settings.get(name + id)?.value,
    );
  const mayChange = (target: Target) =>
    (mayMove && isAddress(target)) ||
    mayChangeBackend(target, old.config, (id) => isDown(id) || isReplaced(id));
  // Whether a data directory can change depends on the node's new address.
  for (const line of lines.toSorted(
    (a, b) => Number(namesDataDirectory(a)) - Number(namesDataDirectory(b)),
  )) {
    try {
      messages.push(...reloadLine(line, settings, old.config, mayChange));
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      errors.push(error);
    }
  }
  const missing = errors.length > 0 ? [] : removedKeys(lines, old.settings); // names may be invalid
  const removed = resetToDefaults(missing, settings, old.config, {
    mayChange,
    mayRemoveNodes: mayMove,
  });
  const pools = readPools(source, settings, errors);
  if (errors[0] !== undefined) return refusedFor(errors[0], errors.slice(1));
  const pending = [...removed.pending, ...pendingRestartMessages(lines, settings)];
  messages.push(...removed.applied, ...pending);
  const config = buildConfig(settings, {
    pools,
    pgbouncer: source.converted?.mode,
    socketDirectory: socketDirectoryOf(source),
    pgpoolNodeId: old.config.pgpoolNodeId,
  });
  messages.push(...changedWeights(old.config, config));
  const [violation, ...otherViolations] = findViolations(config).map((rule) =>
    withLocation(rule, settings),
  );
  if (violation !== undefined) return refusedFor(violation, otherViolations);
  const changed = [...new Set([...old.settings.keys(), ...settings.keys()])].filter(
    (key) => settings.get(key)?.text !== old.settings.get(key)?.text,
  );
  messages.push(...unimplementedWarnings(changed, settings));
  const added = config.backends
    .filter((backend) => isUsed(backend) && !wasUsed(old.config, backend.id))
    .map((backend) => backend.id);
  const unapplied = pending.map(({ message }) => message);
  return { config, messages, settings, converted: source.converted, changed, added, unapplied };
}

/** These need a restart only for compatibility with Pgpool-II. */
const RELOADED_BY_PGBOUNCER: readonly string[] = ["ssl", "authentication_timeout"];

const isReloadable = ({ name, row }: Target, old: Config): boolean =>
  takesEffect(row.context, "reload") ||
  (old.pgbouncer !== undefined && RELOADED_BY_PGBOUNCER.includes(name));

const namesServer = ({ name }: Setting): boolean => /^backend_port[0-9]+$/.test(name);

const namesDataDirectory = ({ name }: Setting): boolean =>
  name.startsWith("backend_data_directory");

const ADDRESS_NAMES: readonly string[] = ["backend_hostname", "backend_port"];
const isAddress = ({ name }: Target): boolean => ADDRESS_NAMES.includes(name);

/** Only in streaming replication can pgpool verify that several servers have the same data. */
function mayChangeServers(old: Config, lines: readonly Setting[]): boolean {
  if (old.cluster_source !== "static") return false;
  if (old.backend_clustering_mode === "streaming_replication") return true;
  const only = onlyServerOf(old);
  if (only === undefined) return false;
  // `targetOf` would throw for an index out of range, which `reloadLine` reports with its line.
  const indexOf = ({ name }: Setting) => Number(name.slice("backend_port".length));
  return lines.filter(namesServer).every((line) => indexOf(line) === only.id);
}

function removedKeys(lines: readonly Setting[], before: Settings): readonly string[] {
  const named = new Set(lines.map(({ name }) => keyOfName(name)));
  return [...before.keys()].filter((key) => !named.has(key));
}

/** Undefined for an unknown name, which has already caused a warning. */
function keyOfName(name: string): string | undefined {
  const target = targetOf(name);
  return target && keyOf(target);
}

/** Resets parameters to their defaults where allowed, and returns the messages to log. */
function resetToDefaults(
  keys: readonly string[],
  settings: Map<string, SettingEntry>,
  old: Config,
  rules: { readonly mayChange: (target: Target) => boolean; readonly mayRemoveNodes: boolean },
): Record<"applied" | "pending", readonly ConfigMessage[]> {
  const removedNodes = keys
    .flatMap((key) => /^backend_port([0-9]+)$/.exec(key)?.[1] ?? [])
    .filter((index) => wasUsed(old, nodeId(Number(index))));
  const applied: ConfigMessage[] = [];
  const pending = (rules.mayRemoveNodes ? [] : removedNodes).map(
    (index): ConfigMessage => ({
      severity: "WARNING",
      message: `backend ${index} is no longer in the configuration file, but stays until a restart`,
      hint: `To take it out of service now, run "pcp_detach_node -n ${index}".`,
    }),
  );
  for (const key of keys) {
    const target = targetOf(key);
    const entry = settings.get(key);
    if (target === undefined || entry === undefined) continue;
    const { name, row, index } = target;
    if (row.perNode === "backend" && removedNodes.includes(String(index))) {
      if (rules.mayRemoveNodes) settings.delete(key);
      continue;
    }
    const mayChange = isReloadable(target, old) && rules.mayChange(target);
    if (mayChange) settings.delete(key);
    const initial = mayChange ? settingValue(settings, key, name) : initialValue(name, row);
    if (String(initial) === String(entry.value)) continue;
    (mayChange ? applied : pending).push({
      severity: "LOG",
      message: mayChange
        ? `parameter "${key}" is no longer in the configuration file, and was reset to its default`
        : `parameter "${key}" is no longer in the configuration file, but keeps its value until a restart`,
    });
  }
  return { applied, pending };
}

/** Applies one line of a reload if that is allowed, and returns the messages about it. @throws ConfigError */
function reloadLine(
  line: Setting,
  settings: Map<string, SettingEntry>,
  old: Config,
  mayChange: (target: Target) => boolean,
): readonly ConfigMessage[] {
  const assignment = readSetting(line);
  if (assignment === "unknown") return [unknownName(line)];
  const { target, entry, messages } = assignment;
  if (!isReloadable(target, old)) {
    const message = `invalid Context, value for parameter "${line.name}" cannot be changed`;
    return [{ severity: "DEBUG2", message }];
  }
  if (mayChange(target)) settings.set(keyOf(target), entry);
  return messages;
}

/**
 * Reports each change that needs a restart, which Pgpool-II does not. A parameter's last line wins.
 */
function pendingRestartMessages(
  lines: readonly Setting[],
  settings: Settings,
): readonly ConfigMessage[] {
  const last = new Map<string, Assignment>();
  for (const line of lines) {
    const assignment = readSetting(line);
    if (assignment !== "unknown") last.set(keyOf(assignment.target), assignment);
  }
  return [...last].flatMap(([key, { target, entry }]): readonly ConfigMessage[] => {
    const current = settings.get(key)?.value ?? initialValue(target.name, target.row);
    if (String(current) === String(entry.value)) return [];
    const until =
      target.name === "backend_data_directory"
        ? "while its node is in use"
        : "without restarting the server";
    return [{ severity: "LOG", message: `parameter "${key}" cannot be changed ${until}` }];
  });
}

/**
 * An existing backend's address cannot change (but see `mayChangeServers`), and its data directory
 * can change only while it is down.
 */
function mayChangeBackend(target: Target, old: Config, isDown: (id: NodeId) => boolean): boolean {
  const { name, index } = target;
  if (index === undefined || !wasUsed(old, nodeId(index))) return true;
  if (isAddress(target)) return false;
  return name !== "backend_data_directory" || isDown(nodeId(index));
}

function wasUsed(old: Config, id: NodeId): boolean {
  const backend = old.backends[id];
  return backend !== undefined && isUsed(backend);
}

function changedWeights(old: Config, config: Config): readonly ConfigMessage[] {
  return config.backends.flatMap(({ id, weight }): readonly ConfigMessage[] => {
    const before = old.backends[id];
    if (before === undefined || !isUsed(before) || before.weight === weight) return [];
    const [from, to] = [before.weight.toFixed(6), weight.toFixed(6)];
    return [
      {
        severity: "LOG",
        message: `initializing pool configuration: backend weight for backend:${id} changed from ${from} to ${to}`,
        detail: "This change will be effective from next client session",
      },
    ];
  });
}
