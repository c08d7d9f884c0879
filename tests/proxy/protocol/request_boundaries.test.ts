import { expect, test } from "bun:test";
import { endOfRequest } from "../../../proxy/protocol/request_boundaries.ts";
import { frontend } from "./message_letters.ts";

test.each([
  ["", "Q", "PS"],
  ["", "PBEHS", "Q"],
  ["Q", "PQ", ""],
])("after %j, the request %j ends where %j begins", (before, request, after) => {
  const end = endOfRequest(frontend(before + request + after), frontend(before).length);
  expect(end).toBe(frontend(before + request).length);
});

test.each(["Q", "PBES"])("no proper prefix of %j is a request", (letters) => {
  const bytes = frontend(letters);
  for (let size = 0; size < bytes.length; size++)
    expect(endOfRequest(bytes.subarray(0, size), 0)).toBe(Number.POSITIVE_INFINITY);
});
