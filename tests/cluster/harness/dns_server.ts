/** A loopback DNS server that returns the same addresses for every query. */
import { createSocket } from "node:dgram";
import { isIPv6 } from "node:net";

const A = 1;
const AAAA = 28;
const HEADER = 12;

export type DnsServer = { readonly address: string; close(): void };

/** `addressesOf` is called for each question. Without an address of the wanted kind the answer is empty. */
export async function dnsServer(addressesOf: () => readonly string[]): Promise<DnsServer> {
  const socket = createSocket("udp4");
  socket.on("message", (lookup, { port, address }) => {
    socket.send(responseTo(lookup, addressesOf()), port, address);
  });
  await new Promise<void>((resolve) => socket.bind(0, "127.0.0.1", resolve));
  return { address: `127.0.0.1:${socket.address().port}`, close: () => void socket.close() };
}

/**
 * Encodes an answer by RFC 1035: the question, and a record for each address that points to the name in the
 * question.
 */
function responseTo(lookup: Buffer, addresses: readonly string[]): Buffer {
  let end = HEADER;
  while ((lookup[end] ?? 0) !== 0) end += (lookup[end] ?? 0) + 1;
  end += 5;
  const type = lookup.readUInt16BE(end - 4);
  const wanted = addresses.filter((each) => type === (isIPv6(each) ? AAAA : A));
  const head = Buffer.from(lookup.subarray(0, end));
  head.writeUInt16BE(0x8180, 2);
  head.writeUInt16BE(wanted.length, 6);
  head.writeUInt32BE(0, 8);
  const records = wanted.map((each) => {
    const data = bytesOf(each);
    return Buffer.from([0xc0, HEADER, 0, type, 0, 1, 0, 0, 0, 0, 0, data.length, ...data]);
  });
  return Buffer.concat([head, ...records]);
}

function bytesOf(address: string): readonly number[] {
  if (!isIPv6(address)) return address.split(".").map(Number);
  const [front = "", back = ""] = address.split("::");
  const words = (text: string) => (text === "" ? [] : text.split(":"));
  const gap = 8 - words(front).length - words(back).length;
  const all = [...words(front), ...Array<string>(gap).fill("0"), ...words(back)];
  return all.flatMap((word) => {
    const value = Number.parseInt(word, 16);
    return [value >> 8, value & 255];
  });
}
