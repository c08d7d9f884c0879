import { expect, test } from "bun:test";
import { ConnectionState } from "../../../proxy/isolation/connection_state.ts";
import type { Backend } from "../../../proxy/server/backend.ts";
import { noSettings } from "../../../proxy/server/session_settings.ts";
import { parameterStatus } from "../../core/wire/messages.ts";

test("a reported value is drift until it is reverted or settings are applied", async () => {
  const backend = { parameterChanges: 0, parameters: new Map<string, Uint8Array>() };
  const report = (value: string) => {
    backend.parameters.set("TimeZone", parameterStatus("TimeZone", value));
    backend.parameterChanges++;
  };
  report("UTC");
  const connection = new ConnectionState(backend as unknown as Backend);
  expect(connection.hasParameterDrift).toBe(false);
  report("CET");
  expect(connection.hasParameterDrift).toBe(true);
  report("UTC"); // the end of a transaction undoes SET LOCAL
  expect(connection.hasParameterDrift).toBe(false);
  report("CET");
  await connection.applySettings(noSettings);
  expect(connection.hasParameterDrift).toBe(false);
});
