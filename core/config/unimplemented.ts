/**
 * Parameters and chapters that are accepted but not implemented. A non-default value causes a
 * warning. Remove an entry once it is implemented.
 */

import { chapters, type Feature, type ParamName } from "./parameters/params.ts";

const UNIMPLEMENTED: {
  readonly features: readonly Feature[];
  readonly params: readonly ParamName[];
} = {
  features: ["process_management"],
  // The TLS library (BoringSSL) has only elliptic-curve Diffie-Hellman.
  params: ["log_hostname", "ssl_dh_params_file"],
};

export function isUnimplemented(name: ParamName): boolean {
  if (UNIMPLEMENTED.params.includes(name)) return true;
  const chapter = chapters.find(({ rows }) => Object.hasOwn(rows, name));
  return chapter !== undefined && UNIMPLEMENTED.features.includes(chapter.feature);
}
