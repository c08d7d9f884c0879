/** pcp.conf.sample and pool_hba.conf.sample. */

export const pcpConfSample = `# pcp.conf
#
# Users of the PCP commands (pcp_node_info, pcp_attach_node, ...), one per line:
#
#   user:hash
#
# The hash is the MD5 of the password in 32 lower-case hexadecimal digits, as "pg_md5 PASSWORD"
# prints it. Lines starting with # are comments. Do not add spaces.
#
# postgres:e8a48653851e28c69d0506508fb27fc5
`;

export const poolHbaConfSample = `# pool_hba.conf
#
# Client authentication rules, read at startup and reload if enable_pool_hba is on.
# The first matching rule is used. If no rule matches, the client is rejected.
#
#   local      DATABASE  USER  METHOD  [OPTIONS]
#   host       DATABASE  USER  ADDRESS  METHOD  [OPTIONS]
#   hostssl    DATABASE  USER  ADDRESS  METHOD  [OPTIONS]
#   hostnossl  DATABASE  USER  ADDRESS  METHOD  [OPTIONS]
#
# "local" matches Unix sockets and "host" matches TCP: "hostssl" only with TLS, "hostnossl" without.
#
# DATABASE is all, sameuser, replication or a name. USER is all or a name. Separate names with commas.
# @FILE reads names from a file in this directory. A name in double quotes is never a keyword.
#
# ADDRESS is all, samehost, samenet, a host name, .a.domain, a CIDR range such as
# 192.168.0.0/16, or an address and a mask in two fields.
#
# METHOD is one of
#   trust           allow without authentication
#   reject          reject the connection
#   scram-sha-256   SCRAM authentication; requires pool_passwd or auth_user
#   md5             MD5 authentication, with the same requirement
#   password        a password in clear text; use it with hostssl only
#   cert            a client certificate issued for the user name; requires hostssl
#   pam, ldap       a password verified by PAM or LDAP
#
# TYPE  DATABASE    USER        ADDRESS             METHOD

local   all         all                             trust
host    all         all         127.0.0.1/32        trust
host    all         all         ::1/128             trust
`;
