import { expect, test } from "bun:test";
import { settingClass } from "../../../../proxy/catalog/setting_classes.ts";
import { PlanOrigin } from "../../../../proxy/isolation/plans/plan_origin.ts";
import { noSettings, settingsOf } from "../../../../proxy/server/session_settings.ts";

const { none, format, tenant, sessionTenant, other, all } = settingClass;
const only = (name: string) => settingsOf(new Map([[name, "1"]]));

test.each([
  ["application_name", none],
  ["lock_timeout", none],
  ["timezone", format],
  ["app.tenant", tenant | sessionTenant],
  ["role", tenant | sessionTenant | settingClass.role],
  ["work_mem", other],
])("a differing %s is remembered after it has been restored", (name, classes) => {
  const origin = new PlanOrigin();
  for (const settings of [noSettings, only(name), noSettings]) origin.onAcquire(settings, true);
  expect([origin.isShared, origin.varied]).toEqual([true, classes]);
  origin.restart(noSettings);
  expect([origin.isShared, origin.varied]).toEqual([false, none]);
});

test("one client shares no plans, whatever its settings", () => {
  const origin = new PlanOrigin();
  origin.onAcquire(only("role"), true);
  origin.onAcquire(undefined, false);
  expect([origin.isShared, origin.varied]).toEqual([false, all]);
});

test("a discard that may not have run is repeated", () => {
  const origin = new PlanOrigin();
  origin.restart(noSettings);
  origin.invalidate();
  origin.onAcquire(noSettings, false);
  expect([origin.isShared, origin.varied]).toEqual([true, all]);
});
