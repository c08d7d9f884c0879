import { expect, test } from "bun:test";
import { resolveOverrides } from "../../../core/config/overrides.ts";
import { readSetting } from "../../../core/config/settings.ts";

test.each([
  ["database_auth_user_list", "auth_user"],
  ["database_auth_query_list", "auth_query"],
  ["database_auth_dbname_list", "auth_dbname"],
])("%s is an error that names %s, also as an override", (name, replacement) => {
  const setting = { name, value: "app:x", file: "pgpool.conf", line: 1 };
  expect(resolveOverrides([setting], [])).toEqual({ settings: [setting], configErrors: [] });
  expect(() => readSetting(setting)).toThrow(
    expect.objectContaining({
      message: `configuration parameter "${name}" has been removed`,
      hint: `Set ${replacement} in the database's entry in pools_file instead.`,
    }),
  );
});
