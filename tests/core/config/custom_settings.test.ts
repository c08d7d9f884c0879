import { expect, test } from "bun:test";
import { readSetting } from "../../../core/config/settings.ts";

const read = (value: string) =>
  readSetting({ name: "custom_setting_list", value, file: "pgpool.conf", line: 3 });

test("custom_setting_list has complete names", () => {
  expect(read(" App.tenant, a.b.c,")).toMatchObject({ entry: { value: ["App.tenant", "a.b.c"] } });
});

test.each(["tenant", "app.*", "app.a app.b"])("%p is rejected", (text) => {
  expect(() => read(text)).toThrow(`invalid custom setting name "${text}"`);
});
