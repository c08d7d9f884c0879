/** The license files of an installation, by name. The build embeds their texts instead of this file. */
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { thirdPartyNotices } from "./notices.ts";

const root = join(fileURLToPath(import.meta.url), "../../..");

export const licenseFiles = {
  LICENSE: readFileSync(join(root, "LICENSE"), "utf8"),
  THIRD_PARTY_NOTICES: thirdPartyNotices(root),
};
