import { expect, test } from "bun:test";
import { openSync } from "node:fs";
import { leaveDescriptor } from "../../../proxy/util/own_lack.ts";

const failing = (code: string) => () => {
  throw Object.assign(new Error(code), { code });
};

test("whoever takes the last file descriptor is told so", () => {
  expect(() => leaveDescriptor(failing("EMFILE"))).toThrow(
    expect.objectContaining({
      sqlstate: "53000",
      detail: expect.stringContaining("no file descriptors left"),
    }),
  );
});

test("a file that cannot be opened for another reason is no lack", () => {
  leaveDescriptor(failing("EACCES"));
  leaveDescriptor(() => openSync("/dev/null", "r"));
});
