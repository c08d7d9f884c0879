/** The validated [pgbouncer] section, and the messages that its conversion produces. */

import { ConfigError } from "../../base/errors.ts";
import {
  ConfigFileError,
  type ConfigLocation,
  type ConfigMessage,
  contextOf,
  type ReadFile,
  type Setting,
} from "../conf_file.ts";
import { directoryOf, resolvePath } from "../path.ts";
import { readRelative } from "../pools/ini.ts";
import { suggestSetting } from "../suggestions.ts";
import { normalize, type Rule } from "./rule.ts";
import { PGBOUNCER_SETTINGS } from "./settings.ts";

export type TextFile = { readonly file: string; readonly text: string };

export class Source {
  readonly file: string;
  readonly readFile: ReadFile;
  readonly warnings: ConfigMessage[] = [];
  readonly configErrors: ConfigError[] = [];
  readonly #lines = new Map<string, Setting>();
  readonly #values = new Map<string, string>();

  constructor(file: string, readFile: ReadFile) {
    this.file = file;
    this.readFile = readFile;
    for (const [name, rule] of PGBOUNCER_SETTINGS)
      this.#values.set(name, normalize(name, rule, rule.initial));
  }

  assign(line: Setting): void {
    this.attempt(line, () => this.#assign(line, ruleOf(line.name)));
  }

  #assign(line: Setting, rule: Rule): void {
    const { name, value } = line;
    if (value === "" && rule.type !== "text" && rule.type !== "path" && rule.type !== "list") {
      this.warn(line, `${name} has no value and is ignored`);
      return;
    }
    // A leading @ denotes an abstract socket.
    const isPath = rule.type === "path" && /^[^@]/.test(value);
    const text = isPath ? resolvePath(directoryOf(this.file), value) : value;
    this.#values.set(name, normalize(name, rule, text));
    this.#lines.set(name, line);
  }

  /** The normalized value or default. */
  get(name: string): string {
    const value = this.#values.get(name);
    if (value === undefined) throw new Error(`unknown PgBouncer setting "${name}"`);
    return value;
  }

  /** Every setting as written, or its default. */
  get texts(): ReadonlyMap<string, string> {
    return new Map(
      [...PGBOUNCER_SETTINGS].map(([name, { initial }]) => [
        name,
        this.lineOf(name)?.value ?? initial,
      ]),
    );
  }

  /** Undefined if the setting has its default. */
  lineOf(name: string): Setting | undefined {
    return this.#lines.get(name);
  }

  locationOf(name: string): ConfigLocation {
    const { file, line } = this.lineOf(name) ?? { file: this.file, line: 0 };
    return { file, line };
  }

  /** Reads the file that a setting names. Undefined if it names none, or after an error. */
  read(name: string): TextFile | undefined {
    const path = this.get(name);
    if (path === "") return undefined;
    const found = readRelative(path, this.file, this.readFile);
    if (found === undefined) {
      const hint = "Check that the file exists and is readable.";
      this.fail(this.locationOf(name), `could not read ${name} "${path}"`, hint);
    }
    return found;
  }

  warn(at: ConfigLocation, message: string): void {
    this.warnings.push({ severity: "WARNING", message, context: contextOf(at) });
  }

  fail(at: ConfigLocation, message: string, hint?: string): void {
    this.configErrors.push(new ConfigFileError(message, at, { hint }));
  }

  /** Records a ConfigError of `action` with this location. */
  attempt<T>(at: ConfigLocation, action: () => T): T | undefined {
    try {
      return action();
    } catch (error) {
      if (!(error instanceof ConfigError)) throw error;
      this.fail(at, error.message, error.hint);
      return undefined;
    }
  }
}

/** An unknown setting is an error, since it may be a misspelled restriction. */
function ruleOf(name: string): Rule {
  const rule = PGBOUNCER_SETTINGS.get(name);
  if (rule !== undefined) return rule;
  const suggestion = suggestSetting(name, [...PGBOUNCER_SETTINGS.keys()]);
  throw new ConfigError(`unrecognized PgBouncer setting "${name}"`, {
    hint: suggestion ? `Perhaps you meant "${suggestion}".` : undefined,
  });
}
