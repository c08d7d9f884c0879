import { expect, test } from "bun:test";
import {
  describeDifference,
  differingSettings,
} from "../../../../core/failover/replication/result_settings.ts";

function differs(name: string, a: string | undefined, b: string, version = "150000"): boolean {
  const server = (value: string | undefined) => {
    const values = new Map([["server_version_num", version]]);
    return value === undefined ? values : values.set(name, value);
  };
  return differingSettings(server(a), server(b), ["app.region"]).length > 0;
}

test.each([
  ["TimeZone", "UTC", "Etc/UTC", false],
  ["TimeZone", "UTC", "Etc/GMT+1", true],
  ["DateStyle", "ISO, MDY", "ISO, DMY", true],
  ["lc_monetary", "en_US.UTF-8", "en_US.utf8", false],
  ["lc_monetary", "C", "en_US.utf8", true],
  ["lc_messages", "C", "en_US.utf8", false],
  ["lc_messages", "C", "cs_CZ.utf8", true],
  ["search_path", '"$user", public', '"$user","public"', false],
  ["search_path", '"App", public', "App, public", true],
  ["default_text_search_config", "english", "pg_catalog.english", false],
  ["extra_float_digits", "1", "3", false],
  ["extra_float_digits", "0", "1", true],
  ["pg_trgm.similarity_threshold", undefined, "0.30", false],
  ["pg_trgm.similarity_threshold", undefined, "0.5", true],
  ["plpgsql.check_asserts", undefined, "true", false],
  ["app.region", undefined, "", true],
  ["provider.instance", "reader", "writer", false],
  ["work_mem", "4MB", "1GB", false],
])("%s = %p and %p differ: %p", (name, a, b, expected) => {
  expect(differs(name, a, b)).toBe(expected);
});

test("before PostgreSQL 12, every extra_float_digits is another format", () => {
  expect(differs("extra_float_digits", "1", "3", "110000")).toBe(true);
});

test("the values of a secret are not shown", () => {
  const difference = { name: "app.jwt_secret", value: "a", primaryValue: "b" };
  expect(describeDifference("node 1", difference)).toBe(
    "app.jwt_secret on node 1 differs from the primary's",
  );
});
