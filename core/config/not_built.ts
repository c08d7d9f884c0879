/**
 * Parameters that are accepted but have no effect yet. Setting one, or one in a chapter named here, to
 * another value than its default causes a warning. Remove the line when the feature is built.
 */

import { chapters, type Feature, type ParamName } from "./parameters/params.ts";

const NOT_BUILT_YET: {
  readonly features: readonly Feature[];
  readonly params: readonly ParamName[];
} = {
  features: ["process_management"],
  // The TLS library (BoringSSL) has only elliptic-curve Diffie-Hellman.
  params: ["log_hostname", "ssl_dh_params_file"],
};

/** Whether setting this parameter has no effect yet. */
export function isNotBuilt(name: ParamName): boolean {
  if (NOT_BUILT_YET.params.includes(name)) return true;
  const chapter = chapters.find(({ rows }) => Object.hasOwn(rows, name));
  return chapter !== undefined && NOT_BUILT_YET.features.includes(chapter.feature);
}
