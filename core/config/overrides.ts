/** Settings from PGPOOL_PARAMS_* variables and -c options, which take precedence over pgpool.conf. */

import { ConfigError } from "../base/errors.ts";
import { ConfigFileError, type Setting } from "./conf_file.ts";
import { RENAMED } from "./legacy.ts";
import { findParam } from "./parameters/params.ts";
import { suggestParameter } from "./suggestions.ts";

export type Environment = Readonly<Record<string, string | undefined>>;

const PREFIX = "PGPOOL_PARAMS_";

/** In ascending order of precedence. @throws ConfigError for an option that is not name=value */
export function parseOverrides(env: Environment, options: readonly string[]): readonly Setting[] {
  const fromEnv = Object.entries(env)
    .filter(([variable]) => variable.startsWith(PREFIX))
    .map(([variable, value = ""]) =>
      override(variable.slice(PREFIX.length), value, `environment variable ${variable}`),
    );
  const fromOptions = options.map((option) => {
    const [, name, value = ""] = /^([\w.-]+)=(.*)$/s.exec(option) ?? [];
    if (name !== undefined) return override(name, value, `command-line option -c ${name}`);
    throw new ConfigError("option -c requires an argument of the form name=value", {
      hint: "For example, -c port=6432. To name a configuration file, use -f.",
    });
  });
  return [...fromEnv, ...fromOptions];
}

function override(spelling: string, value: string, origin: string): Setting {
  const name = spelling.toLowerCase().replaceAll("-", "_");
  return { name: RENAMED[name]?.to ?? name, value, file: origin, line: 0 };
}

/** The settings to append to those of the file, and an error for each unknown name. */
export function resolveOverrides(
  overrides: readonly Setting[],
  inFile: readonly Setting[],
): { readonly settings: readonly Setting[]; readonly configErrors: readonly ConfigFileError[] } {
  const has = (settings: readonly Setting[], name: string) =>
    settings.some((setting) => setting.name === name);
  const defaultPorts = overrides
    .filter(({ name }) => /^backend_hostname\d+$/.test(name))
    .map((host) => ({ ...host, name: host.name.replace("hostname", "port"), value: "5432" }))
    .filter(({ name }) => !has(inFile, name) && !has(overrides, name));
  // The container entrypoint copies variables into the file, where an unknown name is a warning.
  const unknown = overrides.filter((setting) => !isKnown(setting) && !has(inFile, setting.name));
  return {
    settings: [...overrides.filter(isKnown), ...defaultPorts],
    configErrors: unknown.map(unknownParameter),
  };
}

const isKnown = ({ name }: Setting): boolean =>
  findParam(name) !== undefined || findParam(name.replace(/\d+$/, ""))?.perNode !== undefined;

function unknownParameter(setting: Setting): ConfigFileError {
  const suggestion = suggestParameter(setting.name);
  return new ConfigFileError(`unrecognized configuration parameter "${setting.name}"`, setting, {
    hint: suggestion
      ? `Perhaps you meant "${suggestion}".`
      : "Remove it, or look up the name in the manual.",
  });
}
