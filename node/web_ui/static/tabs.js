// A browser has six connections to a node for all of its tabs, and a stream of events holds one. So all visible tabs share
// one stream, which tells of all coalitions.

import { follow } from "./server.js";

const NAME = "comity events";

/** Follow the node's events until the signal, or until this tab's own stream ends. */
export async function followTogether(signal, changed, ended) {
  const others = new BroadcastChannel(NAME);
  others.onmessage = changed;
  const tell = () => {
    others.postMessage("changed");
    changed();
  };
  try {
    const waited = (await navigator.locks.query()).held.some((each) => each.name === NAME);
    // Something may have happened between the stream of another tab and this one.
    const begun = waited ? tell : () => others.postMessage("changed");
    await navigator.locks.request(NAME, { signal }, () => follow(signal, begun, tell, ended));
  } finally {
    others.close();
  }
}
