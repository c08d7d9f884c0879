/**
 * The redirect lists: `pattern:node(ratio)`, separated by commas. Reads go to that node when the user,
 * database or application name matches.
 */

import { ConfigError } from "../base/errors.ts";
import { anchoredPattern } from "../base/posix_regex.ts";
import { nodeId } from "../base/state.ts";
import { INDEX_MAX } from "./parameters/param.ts";
import type { Redirect } from "./schema.ts";

/** The names of the patterns in error messages. */
const SUBJECT = {
  user_redirect_preference_list: "user name",
  database_redirect_preference_list: "dbname",
  app_name_redirect_preference_list: "app name",
} as const;
export type RedirectListName = keyof typeof SUBJECT;

export const isRedirectList = (name: string): name is RedirectListName =>
  Object.hasOwn(SUBJECT, name);

/**
 * The first match wins. Pgpool-II ignores an item without a node and treats an invalid ratio as 1;
 * here both are errors.
 *
 * @throws ConfigError
 */
export function parseRedirects(name: RedirectListName, text: string): readonly Redirect[] {
  const redirects: Redirect[] = [];
  for (const item of text.split(",")) {
    if (item.trim() === "") continue;
    const colon = item.indexOf(":");
    if (colon < 0) throw invalidValue(name, `no node is specified in "${item.trim()}"`);
    const pattern = item.slice(0, colon).trim();
    const after = item.slice(colon + 1).trim();
    const [, spec = after, ratioText = "1"] = /^([^(]*)\(([^()]*)\)$/.exec(after) ?? [];
    const node = nodeOf(spec.trim());
    if (node === undefined)
      throw invalidValue(name, `wrong redirect db node spec: "${spec.trim()}"`);
    const compiled = anchoredPattern(pattern);
    if (compiled === undefined) {
      throw invalidValue(name, `wrong redirect ${SUBJECT[name]} regular expression: "${pattern}"`);
    }
    const ratio = ratioText.trim() === "" ? 1 : Number(ratioText);
    if (!(ratio >= 0 && ratio <= 1)) {
      throw invalidValue(name, `"${ratioText}" is not a ratio between 0 and 1`);
    }
    redirects.push({ pattern: compiled, node, ratio });
  }
  return redirects;
}

function nodeOf(spec: string): Redirect["node"] | undefined {
  if (spec === "primary" || spec === "standby") return spec;
  if (!/^[0-9]+$/.test(spec) || Number(spec) > INDEX_MAX.backend) return undefined;
  return nodeId(Number(spec));
}

const invalidValue = (name: string, detail: string): ConfigError =>
  new ConfigError(`invalid configuration for key "${name}"`, { detail });
