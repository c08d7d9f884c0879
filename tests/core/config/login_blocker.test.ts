import { expect, test } from "bun:test";
import type { HbaMethod } from "../../../core/auth/hba_options.ts";
import { findLoginBlocker, type LoginSetup } from "../../../core/config/login_blocker.ts";
import { load } from "./files.ts";

const hba = (...methods: readonly HbaMethod[]) => ({
  rules: methods.map((method) => ({ method, options: new Map() })),
});
const pooled = "pool_mode = transaction";

test.each<[string, Partial<LoginSetup>, boolean]>([
  ["", {}, true],
  ["backend_port1 = 5433", {}, false],
  [pooled, {}, false],
  [pooled, { hasPasswords: true }, true],
  [pooled, { serverMethods: ["trust"] }, true],
  [`${pooled} auth_user = 'a'`, {}, true],
  [`${pooled} allow_clear_text_frontend_auth = on`, {}, true],
  [pooled, hba("password"), true],
  [pooled, hba("trust"), false],
  ["", hba("md5", "reject"), false],
  ["", { ...hba("reject"), hasPasswords: true }, false],
])("with %j and %j a login is possible: %p", (settings, info, isPossible) => {
  const obstacle = findLoginBlocker(load(`backend_port0 = 5432 ${settings}`).config, {
    rules: undefined,
    hasPasswords: false,
    serverMethods: ["scram-sha-256"],
    ...info,
  });
  expect(obstacle === undefined).toBe(isPossible);
});
