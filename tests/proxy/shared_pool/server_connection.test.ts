import { expect, test } from "bun:test";
import type { Backend } from "../../../proxy/backend/backend.ts";
import { noSettings } from "../../../proxy/client_state/settings/session_settings.ts";
import { ServerConnection } from "../../../proxy/shared_pool/server_connection.ts";
import { parameterStatus } from "../../core/wire/messages.ts";

test("a value that the server reports is new until the connection gets its settings, or has the old one", async () => {
  const backend = { parameterChanges: 0, parameters: new Map<string, Uint8Array>() };
  const report = (value: string) => {
    backend.parameters.set("TimeZone", parameterStatus("TimeZone", value));
    backend.parameterChanges++;
  };
  report("UTC");
  const server = new ServerConnection(backend as unknown as Backend, undefined, 0);
  expect(server.hasParameterDrift).toBe(false);
  report("CET");
  expect(server.hasParameterDrift).toBe(true);
  report("UTC"); // the end of a transaction undoes SET LOCAL
  expect(server.hasParameterDrift).toBe(false);
  report("CET");
  await server.applySettings(noSettings);
  expect(server.hasParameterDrift).toBe(false);
});
