/**
 * Constants and structures of Linux's system calls, as in the headers of the kernel and of libc. A test
 * compares them with the headers for both processors.
 */

export type Processor = "x64" | "arm64";

/** socket(2), as in <sys/socket.h>. */
export const AF_UNIX = 1;
export const AF_INET = 2;
export const AF_INET6 = 10;
export const SOCK_STREAM = 1;
export const SOCK_DGRAM = 2;
export const SOCK_NONBLOCK = 0o4000;
export const SOCK_CLOEXEC = 0o2000000;
export const SOL_SOCKET = 1;
export const SO_REUSEADDR = 2;
export const SO_ERROR = 4;
export const SO_KEEPALIVE = 9;
export const SO_PEERCRED = 17;
export const IPPROTO_TCP = 6;
export const TCP_NODELAY = 1;
export const TCP_KEEPIDLE = 4;
export const TCP_KEEPINTVL = 5;
export const TCP_KEEPCNT = 6;
export const TCP_USER_TIMEOUT = 18;
export const IPPROTO_IPV6 = 41;
export const IPV6_V6ONLY = 26;
export const MSG_DONTWAIT = 0x40;
export const MSG_WAITALL = 0x100;
export const MSG_NOSIGNAL = 0x4000;
export const MSG_CMSG_CLOEXEC = 0x40000000;
export const SCM_RIGHTS = 1;
export const POLLIN = 1;
export const POLLOUT = 4;
export const SHUT_WR = 1;

/** prctl(2). */
export const PR_SET_PDEATHSIG = 1;

/** fcntl(2). */
export const F_SETFD = 2;
export const FD_CLOEXEC = 1;
export const F_GETFL = 3;
export const F_SETFL = 4;
export const O_NONBLOCK = 0o4000;

/** mmap(2). */
export const PROT_READ_WRITE = 3;
export const MAP_SHARED_POPULATE = 0x8001;
export const MAP_PRIVATE_ANONYMOUS = 0x22;

/** errno(3). */
export const EINTR = 4;
export const EAGAIN = 11;
export const ENOBUFS = 105;
export const ECONNABORTED = 103;
export const EINPROGRESS = 115;
export const ECANCELED = 125;

/** epoll(7). The structure has no padding on x86-64 alone. */
export const EPOLLIN = 0x1;
export const EPOLLOUT = 0x4;
export const EPOLLERR = 0x8;
export const EPOLLHUP = 0x10;
export const EPOLL_CTL_ADD = 1;
export const EPOLL_CTL_DEL = 2;
export const EPOLL_CTL_MOD = 3;

export type EpollEventLayout = { readonly size: number; readonly data: number };

export const epollEvent: Readonly<Record<Processor, EpollEventLayout>> = {
  x64: { size: 12, data: 4 },
  arm64: { size: 16, data: 8 },
};

/** io_submit(2): <linux/aio_abi.h>. The numbers of its system calls differ between the processors. */
export const IOCB_CMD_PREAD = 0;
export const IOCB_CMD_PWRITE = 1;

export const aioCalls: Readonly<Record<Processor, { setup: number; submit: number }>> = {
  x64: { setup: 206, submit: 209 },
  arm64: { setup: 0, submit: 2 },
};
export const iocb = {
  size: 64,
  data: 0,
  opcode: 16,
  descriptor: 20,
  address: 24,
  length: 32,
} as const;
export const ioEvent = { size: 32, data: 0, result: 16 } as const;
/** The beginning of the ring of results, which the events follow. No header has it: see Linux's fs/aio.c. */
export const aioRing = {
  size: 32,
  entries: 4,
  head: 8,
  magic: 16,
  incompatibleFeatures: 24,
} as const;

/** io_uring(7), the same numbers on every processor: <linux/io_uring.h>, <asm-generic/unistd.h>. */
export const SYS_io_uring_setup = 425;
export const SYS_io_uring_enter = 426;
export const SYS_io_uring_register = 427;

export const IORING_SETUP_CQSIZE = 1 << 3;
export const IORING_SETUP_SUBMIT_ALL = 1 << 7;
export const IORING_SETUP_COOP_TASKRUN = 1 << 8;
export const IORING_SETUP_SINGLE_ISSUER = 1 << 12;
export const IORING_FEAT_EXT_ARG = 1 << 8;
export const IORING_OFF_SQES = 0x10000000;
export const IORING_SQ_CQ_OVERFLOW = 1 << 1;
export const IORING_ENTER_GETEVENTS = 1;
export const IORING_ENTER_EXT_ARG = 8;
export const IORING_REGISTER_PBUF_RING = 22;

export const IORING_OP_POLL_ADD = 6;
export const IORING_OP_SENDMSG = 9;
export const IORING_OP_ACCEPT = 13;
export const IORING_OP_ASYNC_CANCEL = 14;
export const IORING_OP_CONNECT = 16;
export const IORING_OP_CLOSE = 19;
export const IORING_OP_SEND = 26;
export const IORING_OP_RECV = 27;

export const IOSQE_IO_LINK = 1 << 2;
export const IOSQE_BUFFER_SELECT = 1 << 5;
export const IOSQE_CQE_SKIP_SUCCESS = 1 << 6;
export const IORING_ACCEPT_MULTISHOT = 1;
export const IORING_RECV_MULTISHOT = 2;
export const IORING_CQE_F_BUFFER = 1;
export const IORING_CQE_F_MORE = 2;
export const IORING_CQE_BUFFER_SHIFT = 16;

/** Bytes of the structures, and where their members are. */
export const ioUringParams = {
  size: 120,
  sqEntries: 0,
  cqEntries: 4,
  flags: 8,
  features: 20,
  sqOff: 40,
  cqOff: 80,
} as const;
export const ioSqringOffsets = { head: 0, tail: 4, ringMask: 8, flags: 16, array: 24 } as const;
export const ioCqringOffsets = { head: 0, tail: 4, ringMask: 8, cqes: 20 } as const;
export const ioUringSqe = {
  size: 64,
  opcode: 0,
  flags: 1,
  ioprio: 2,
  fd: 4,
  off: 8,
  addr: 16,
  len: 24,
  opFlags: 28,
  userData: 32,
  bufGroup: 40,
} as const;
export const ioUringCqe = { size: 16, userData: 0, res: 8, flags: 12 } as const;
export const ioUringGeteventsArg = { size: 24, sigmaskSize: 8, ts: 16 } as const;
export const ioUringBufReg = { size: 40, ringAddr: 0, ringEntries: 8, bgid: 12 } as const;
/** An entry of the ring of buffers; the ring's tail lies in the `resv` of the first. */
export const ioUringBuf = { size: 16, addr: 0, len: 8, bid: 12, tail: 14 } as const;
export const msghdr = { size: 56, iov: 16, iovLength: 24, control: 32, controlLength: 40 } as const;
export const cmsghdr = { size: 16, length: 0, level: 8, type: 12 } as const;
export const iovec = { size: 16, base: 0, length: 8 } as const;
