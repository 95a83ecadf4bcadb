// Signing in with an API key or a token.

import { credential, hasReason, request, switchCredential } from "../api/client.js";
import { html, useLayoutEffect, useRef, useState } from "../preact.js";
import { address, href } from "../router.js";
import { cluster } from "../state/cluster.js";
import { ErrorBox } from "../ui/parts.js";

export function SignInPage() {
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  const [error, setError] = useState(credential() || hasReason(cluster.error, "TLS_REQUIRED") ? cluster.error : undefined);
  useLayoutEffect(() => input.current?.focus(), []);
  const onSubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const secret = input.current?.value.trim() ?? "";
    try {
      if (!/^[!-~]+$/.test(secret)) throw new Error("A key or token has only ASCII characters, and no spaces.");
      const { caller } = await request("access/caller", { secret });
      if (!caller) throw new Error("The cluster doesn't know this key or token.");
      if (address().path[0] === "sign-in") history.replaceState(null, "", href());
      switchCredential(secret);
    } catch (failure) {
      setError(failure);
    }
  };
  const form = html`
    <form onSubmit=${onSubmit}>
      <label>
        <span>API key or token</span>
        <input ref=${input} name="secret" type="password" autocomplete="off" required />
        <small class="quiet">This tab keeps it until you sign out or close the tab.</small>
      </label>
      <${ErrorBox} error=${error} />
      <button class="primary">Sign in</button>
    </form>`;
  const encrypted = html`<a href="https://${location.host}/${location.hash}">Open this page with TLS</a>`;
  return html`
    <main class="sign-in card">
      <img src="/console/icon.svg" alt="" width="40" height="40" />
      <h1>Sign in to Quorate</h1>
      ${isSecureContext ? form : html`<p>The console sends keys only over encrypted connections. ${encrypted}.</p>`}
      ${!cluster.needsSignIn && html`<a href=${href()}>Back to the overview</a>`}
    </main>`;
}
