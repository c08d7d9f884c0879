import { expect, test } from "bun:test";
import { openSync } from "node:fs";
import { requireFreeDescriptor } from "../../../proxy/util/resource_exhaustion.ts";

const failing = (code: string) => () => {
  throw Object.assign(new Error(code), { code });
};

test("taking the last file descriptor is detected", () => {
  expect(() => requireFreeDescriptor(failing("EMFILE"))).toThrow(
    expect.objectContaining({
      sqlstate: "53000",
      detail: expect.stringContaining("no file descriptors left"),
    }),
  );
});

test("other open errors are not resource exhaustion", () => {
  requireFreeDescriptor(failing("EACCES"));
  requireFreeDescriptor(() => openSync("/dev/null", "r"));
});
