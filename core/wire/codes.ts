/** The type bytes and codes of the protocol's messages (manual, "Message Formats"). */

/** Frontend message types. Startup packets have none. */
export const FRONTEND = {
  Bind: 0x42, // B
  Close: 0x43, // C
  CopyData: 0x64, // d
  CopyDone: 0x63, // c
  CopyFail: 0x66, // f
  Describe: 0x44, // D
  Execute: 0x45, // E
  Flush: 0x48, // H
  FunctionCall: 0x46, // F
  Parse: 0x50, // P
  /**
   * `p`: PasswordMessage, SASLInitialResponse, SASLResponse or GSSResponse, depending on the
   * request.
   */
  Authentication: 0x70,
  Query: 0x51, // Q
  Sync: 0x53, // S
  Terminate: 0x58, // X
} as const;

/** Backend message types. */
export const BACKEND = {
  /** `R`. The kind is an Int32: see `AUTHENTICATION`. */
  Authentication: 0x52,
  BackendKeyData: 0x4b, // K
  BindComplete: 0x32, // 2
  CloseComplete: 0x33, // 3
  CommandComplete: 0x43, // C
  CopyBothResponse: 0x57, // W
  CopyData: 0x64, // d
  CopyDone: 0x63, // c
  CopyInResponse: 0x47, // G
  CopyOutResponse: 0x48, // H
  DataRow: 0x44, // D
  EmptyQueryResponse: 0x49, // I
  ErrorResponse: 0x45, // E
  FunctionCallResponse: 0x56, // V
  NegotiateProtocolVersion: 0x76, // v
  NoData: 0x6e, // n
  NoticeResponse: 0x4e, // N
  NotificationResponse: 0x41, // A
  ParameterDescription: 0x74, // t
  ParameterStatus: 0x53, // S
  ParseComplete: 0x31, // 1
  PortalSuspended: 0x73, // s
  ReadyForQuery: 0x5a, // Z
  RowDescription: 0x54, // T
} as const;

/** The object type in a Describe or Close message. */
export const TARGET = {
  Portal: 0x50, // P
  Statement: 0x53, // S
} as const;

/** Authentication message subtypes. */
export const AUTHENTICATION = {
  AuthenticationOk: 0,
  AuthenticationKerberosV5: 2,
  AuthenticationCleartextPassword: 3,
  AuthenticationMD5Password: 5,
  AuthenticationGSS: 7,
  AuthenticationGSSContinue: 8,
  AuthenticationSSPI: 9,
  AuthenticationSASL: 10,
  AuthenticationSASLContinue: 11,
  AuthenticationSASLFinal: 12,
} as const;

/** Request codes that replace the protocol version in special startup packets. */
export const REQUEST = {
  Cancel: 80_877_102, // 1234.5678
  SSL: 80_877_103, // 1234.5679
  GSSENC: 80_877_104, // 1234.5680
} as const;
