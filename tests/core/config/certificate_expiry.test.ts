import { expect, test } from "bun:test";
import { expiryWarnings } from "../../../core/config/certificate_expiry.ts";

const day = 86_400_000;
const received = (lifeDays: number, leftDays: number) => {
  const [from, to] = [0, lifeDays * day];
  const one = { parameter: "ssl_cert", file: "server.crt", subject: "CN=a\nO=b", from, to };
  return expiryWarnings([one], to - leftDays * day).map(({ message }) => message);
};

test.each([
  [365, 15, undefined],
  [365, 13.5, "expires in 13 days"],
  [365, 0.5, "expires today"],
  [365, -1, "has expired"],
  [6, 3, undefined],
  [6, 1.5, "expires in 1 day"],
])("of %p days %p are left: %p", (life, left, words) => {
  const expected = words === undefined ? [] : [`a certificate in ssl_cert "server.crt" ${words}`];
  expect(received(life, left)).toEqual(expected);
});
