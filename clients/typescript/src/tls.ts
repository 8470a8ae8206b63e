import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";
import { credentials, type ChannelCredentials, type ChannelOptions } from "@grpc/grpc-js";
import { invalid } from "./checks.js";
import type { TlsOptions } from "./options.js";

/** grpc-js always sends a server name, and Node.js refuses to send an IP address as one (RFC 6066). */
const NO_NAME = "cacheservice.invalid";

/** Returns what secures the channel to an address. */
export type Security = (address: string) => { credentials: ChannelCredentials; options: ChannelOptions };

/** Throws if a certificate or key cannot be used. */
export function securityOf(tls: TlsOptions | undefined): Security {
  if (!tls) return () => ({ credentials: credentials.createInsecure(), options: {} });
  const pem = (field: "ca" | "key" | "cert") => {
    const text = tls[field];
    if (text === undefined) return null;
    // The error does not quote it, since it may be a key.
    if (!`${text}`.includes("-----BEGIN "))
      throw invalid(`tls.${field}`, "a PEM file's contents", "a path or other text");
    return Buffer.from(text);
  };
  const files = [pem("ca"), pem("key"), pem("cert")] as const;
  const forNames = credentials.createSsl(...files);
  return (address) => {
    const name = tls.serverName || address.replace(/^(dns:\/\/\/)?\[?|\]?:\d+$/g, "");
    if (!isIP(name)) {
      return { credentials: forNames, options: tls.serverName ? { "grpc.ssl_target_name_override": name } : {} };
    }
    return {
      credentials: credentials.createSsl(...files, {
        // The application's `channelOptions` may override the name.
        checkServerIdentity: (asked, peer) => checkServerIdentity(asked === NO_NAME ? name : asked, peer),
      }),
      options: { "grpc.ssl_target_name_override": NO_NAME },
    };
  };
}
