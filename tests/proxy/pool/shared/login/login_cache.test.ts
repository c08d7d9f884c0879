import { expect, test } from "bun:test";
import { LoginCache } from "../../../../../proxy/pool/shared/login/login_cache.ts";
import type { LoginResponse } from "../../../../../proxy/server/backend.ts";
import {
  internParameters,
  reportedValue,
} from "../../../../../proxy/server/reported_parameters.ts";
import { settingsOf } from "../../../../../proxy/server/session_settings.ts";

type Values = Record<string, string>;
const startup = (values: Values) => settingsOf(new Map(Object.entries(values)));

async function cacheWith(values: Values) {
  const cache = new LoginCache();
  const settings = startup(values);
  const reported = internParameters(new Map());
  await cache.getOrLoad(settings, async () => ({
    settings,
    reported,
    loginResponse: {} as LoginResponse,
  }));
  return cache;
}

test.each<Values>([{}, { application_name: "first" }])(
  "the result for %j serves any number of names",
  async (values) => {
    const cache = await cacheWith(values);
    for (let n = 0; n < 300; n++) {
      const name = "x".repeat(n);
      const login = cache.get(startup({ application_name: name }));
      expect(login && reportedValue(login.reported, "application_name")).toBe(name.slice(0, 63));
    }
    cache.clear();
    expect(cache.get(startup({ application_name: "x".repeat(299) }))).toBeUndefined();
  },
);

test.each<Values>([{}, { application_name: "é" }, { application_name: "first", role: "admin" }])(
  "%j needs the server",
  async (values) => {
    expect((await cacheWith({ application_name: "first" })).get(startup(values))).toBeUndefined();
  },
);
