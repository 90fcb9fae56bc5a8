/** Connects a terminal to a command in a container, over WebSocket. The first byte of a message is its channel. */

import type { Terminal } from "@xterm/xterm";

const [STDIN, STDOUT, STATUS, RESIZE] = [0, 1, 3, 4];

/** A browser cannot slow a WebSocket down, so output is skipped while this much waits for the terminal. */
const MAX_PENDING_BYTES = 1 << 20;
/** A Status has one short message. */
const MAX_STATUS_LENGTH = 16 << 10;

export const DEFAULT_COMMAND = [
  "sh",
  "-c",
  "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh",
];

/** Splits a command at spaces. Quotes keep an argument together. */
export const splitCommand = (text: string): string[] =>
  (text.match(/(?:"[^"]*"|'[^']*'|\S)+/g) ?? []).map((word) => word.replace(/"([^"]*)"|'([^']*)'/g, "$1$2"));

/** Says why a session ended. `status` is the text of the Status channel. Browsers hide why a handshake failed. */
export function explainEnd(wasOpen: boolean, status: string): string {
  if (!wasOpen) return "The connection was refused. Check that the container is running and that its node is ready.";
  try {
    const parsed = JSON.parse(status) as {
      status?: string;
      message?: string;
      details?: { causes?: { reason?: string; message?: string }[] };
    };
    if (parsed.status === "Success") return "The command exited.";
    const code = parsed.details?.causes?.find((one) => one.reason === "ExitCode")?.message;
    if (code) return `The command exited with code ${code}.`;
    if (!/executable file .*not found|no such file/i.test(String(parsed.message)))
      return `The command failed: ${parsed.message}`;
  } catch {
    return "The connection was lost. The container may have stopped, or your access may have ended.";
  }
  return "The image does not have this command. Enter another one, or use kubectl debug if the image has no shell.";
}

type Session = {
  container: string;
  command: readonly string[];
  onOpen: () => void;
  onEnd: (explanation: string) => void;
};

/** Runs a command in the pod at `podUrl`, and returns a function that disconnects. */
export function exec(podUrl: string, terminal: Terminal, { container, command, onOpen, onEnd }: Session): () => void {
  const query = new URLSearchParams({ container, stdin: "true", stdout: "true", tty: "true" });
  for (const word of command) query.append("command", word);
  const socket = new WebSocket(`${location.origin.replace(/^http/, "ws")}${podUrl}/exec?${query}`, "v5.channel.k8s.io");
  socket.binaryType = "arraybuffer";
  const send = (channel: number, text: string) => {
    if (socket.readyState === WebSocket.OPEN)
      socket.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
  };
  const sendSize = () => send(RESIZE, JSON.stringify({ Width: terminal.cols, Height: terminal.rows }));
  const listeners = [terminal.onData((text) => send(STDIN, text)), terminal.onResize(sendSize)];
  let [wasOpen, status, pendingBytes, isSkipping] = [false, "", 0, false];
  socket.onopen = () => {
    wasOpen = true;
    sendSize();
    onOpen();
  };
  socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
    const message = new Uint8Array(data);
    const bytes = message.subarray(1);
    if (message[0] === STATUS) status = (status + new TextDecoder().decode(bytes)).slice(0, MAX_STATUS_LENGTH);
    if (message[0] !== STDOUT || bytes.length === 0) return;
    const isFull = pendingBytes + bytes.length > MAX_PENDING_BYTES;
    if (isFull && !isSkipping) terminal.write("\r\n[Some output was skipped because it arrived too fast.]\r\n");
    isSkipping = isFull;
    if (isFull) return;
    pendingBytes += bytes.length;
    terminal.write(bytes, () => (pendingBytes -= bytes.length));
  };
  socket.onclose = () => onEnd(explainEnd(wasOpen, status));
  return () => {
    for (const listener of listeners) listener.dispose();
    socket.onmessage = socket.onclose = null;
    // Browsers log a warning if a socket is closed while it connects.
    if (socket.readyState === WebSocket.CONNECTING) socket.onopen = () => socket.close();
    else socket.close();
  };
}
