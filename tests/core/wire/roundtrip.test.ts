import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { type BackendMessage, decodeBackend, encodeBackend } from "../../../core/wire/backend.ts";
import { AUTHENTICATION, BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { decodeStartup, frameOf } from "../../../core/wire/frame.ts";
import { decodeFrontend, encodeFrontend } from "../../../core/wire/frontend.ts";
import { backendMessage, queryMessage, response, startupRequest } from "./messages.ts";

describe("messages round-trip", () => {
  test("from a client, once logged in", async () => {
    await fc.assert(
      fc.property(queryMessage, (message) => {
        expect(decodeFrontend(frameOf(encodeFrontend(message)))).toEqual(message);
      }),
    );
  });

  test("from a client, in response to an authentication request", async () => {
    await fc.assert(
      fc.property(response, ([phase, message]) => {
        expect(decodeFrontend(frameOf(encodeFrontend(message)), phase)).toEqual(message);
      }),
    );
  });

  test("from a client, at startup", async () => {
    await fc.assert(
      fc.property(startupRequest, (message) => {
        const raw = encodeFrontend(message);
        const decoded = decodeStartup(raw);
        if (message.kind !== "StartupMessage" || decoded.kind !== "StartupMessage") {
          expect(decoded).toEqual(message as typeof decoded);
          return;
        }
        expect(decoded).toMatchObject({ major: message.major, minor: message.minor, raw });
        // As lists: two maps are equal in any order, and the client's order is to be kept.
        expect([...decoded.parameters]).toEqual([...message.parameters]);
      }),
    );
  });

  test("from a server", async () => {
    await fc.assert(
      fc.property(backendMessage, (message) => {
        expect(decodeBackend(frameOf(encodeBackend(message)))).toEqual(message);
      }),
      { numRuns: 500 },
    );
  });
});

test("the generators cover every documented message", async () => {
  const kinds = (messages: { kind: string }[]) => [...new Set(messages.map((m) => m.kind))].sort();
  const sample = <M>(arbitrary: fc.Arbitrary<M>) =>
    fc.sample(arbitrary, { numRuns: 3000, seed: 1 });
  const { Authentication: _, ...otherBackend } = BACKEND;
  const { Authentication: __, ...otherFrontend } = FRONTEND;
  expect(kinds(await sample<BackendMessage>(backendMessage))).toEqual(
    [...Object.keys(otherBackend), ...Object.keys(AUTHENTICATION)].sort(),
  );
  expect(kinds(await sample(queryMessage))).toEqual(Object.keys(otherFrontend).sort());
  expect(kinds((await sample(response)).map(([, message]) => message))).toEqual([
    "GSSResponse",
    "PasswordMessage",
    "SASLInitialResponse",
    "SASLResponse",
  ]);
  expect(kinds(await sample(startupRequest))).toEqual([
    "CancelRequest",
    "GSSENCRequest",
    "SSLRequest",
    "StartupMessage",
  ]);
});
