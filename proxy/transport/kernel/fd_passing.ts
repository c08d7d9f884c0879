/** Passes descriptors to another process (unix(7), SCM_RIGHTS), each with a numeric label. */
import {
  cmsghdr,
  iovec,
  MSG_CMSG_CLOEXEC,
  MSG_DONTWAIT,
  MSG_NOSIGNAL,
  msghdr,
  SCM_RIGHTS,
  SOL_SOCKET,
} from "./layout.ts";
import { errno, errorOf, type FixedMemory, fixedMemory, libc } from "./libc.ts";

const LABEL_SIZE = 8;
/** Offsets within one allocation: msghdr, iovec, label, control message. */
const at = {
  iov: msghdr.size,
  label: msghdr.size + iovec.size,
  control: msghdr.size + iovec.size + LABEL_SIZE,
} as const;
const CONTROL_SIZE = cmsghdr.size + 4;
/** CMSG_SPACE: includes the padding after the descriptor. */
const CONTROL_SPACE = cmsghdr.size + 8;

type Message = { readonly memory: FixedMemory; readonly view: DataView };
let prepared: Message | undefined;

function prepare(): Message {
  const memory = fixedMemory(at.control + CONTROL_SPACE);
  const view = new DataView(memory.bytes.buffer);
  const address = BigInt(memory.address);
  view.setBigUint64(msghdr.iov, address + BigInt(at.iov), true);
  view.setBigUint64(msghdr.iovLength, 1n, true);
  view.setBigUint64(msghdr.control, address + BigInt(at.control), true);
  view.setBigUint64(at.iov + iovec.base, address + BigInt(at.label), true);
  view.setBigUint64(at.iov + iovec.length, BigInt(LABEL_SIZE), true);
  return { memory, view };
}

function message(): Message {
  prepared ??= prepare();
  prepared.view.setUint32(msghdr.controlLength, CONTROL_SPACE, true); // recvmsg changes it
  return prepared;
}

/** Sends a duplicate of the descriptor over `socket`. Throws if the socket is full or closed. */
export function sendDescriptor(socket: number, descriptor: number, label: number): void {
  const { memory, view } = message();
  view.setFloat64(at.label, label, true);
  view.setUint32(at.control + cmsghdr.length, CONTROL_SIZE, true);
  view.setInt32(at.control + cmsghdr.level, SOL_SOCKET, true);
  view.setInt32(at.control + cmsghdr.type, SCM_RIGHTS, true);
  view.setInt32(at.control + cmsghdr.size, descriptor, true);
  const sent = libc().sendmsg(socket, memory.address, MSG_DONTWAIT | MSG_NOSIGNAL);
  if (sent !== LABEL_SIZE) throw errorOf(errno(), "sendmsg");
}

export type Received = {
  /** Undefined if this process is out of descriptors, in which case the kernel has closed it. */
  readonly descriptor: number | undefined;
  readonly label: number;
};

/** Receives the next message from `sendDescriptor`, if any. */
export function receiveDescriptor(socket: number): Received | undefined {
  const { memory, view } = message();
  const size = libc().recvmsg(socket, memory.address, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
  if (size !== LABEL_SIZE) return undefined;
  const hasDescriptor = view.getUint32(msghdr.controlLength, true) >= CONTROL_SIZE;
  return {
    descriptor: hasDescriptor ? view.getInt32(at.control + cmsghdr.size, true) : undefined,
    label: view.getFloat64(at.label, true),
  };
}
