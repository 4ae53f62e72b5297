// The datacenter of this page: its name or the selector, and the state of the link if it is remote.

import * as api from "./api.js";
import { age, name, viewUrl } from "./components.js";
import { html } from "./render.js";

const { datacenter } = api;

/** Update the list of datacenters, and the age of a remote one's copy. */
export async function loadDatacenters() {
  try {
    datacenter.all = (await api.datacenterNames()).value;
    datacenter.name ||= datacenter.all[0];
    if (datacenter.isRemote() && !datacenter.isUnknown()) datacenter.copy = await api.copyState();
  } catch (error) {
    // The event stream reports that the node is unreachable.
    if (!(error instanceof api.ApiError)) throw error;
  }
}

/** `section` is the view that opens in the other datacenter. That loads a new page, so no data is carried over. */
export function datacenterSelector(t, section) {
  const names = [...new Set([datacenter.name, ...datacenter.all])].sort();
  const onchange = ({ target }) => {
    const dc = target.value;
    // The user may stay because of unsaved changes, or come back to this page.
    target.value = datacenter.name;
    location.assign(viewUrl(section, { dc }));
  };
  const option = (one) => html`<option value=${one} selected=${one === datacenter.name}>${one === datacenter.all[0] ? t.localDatacenter(one) : one}</option>`;
  if (names.length > 1) return html`<label class="datacenter"><span>${t.datacenter}</span><select name="dc" .onchange=${onchange}>${names.map(option)}</select></label>`;
  return Boolean(datacenter.name) && html`<p class="datacenter"><span>${t.datacenter}</span>${name(datacenter.name)}</p>`;
}

export function datacenterNotice(t) {
  const [local] = datacenter.all;
  if (datacenter.isUnknown()) {
    return html`<p class="notice critical" role="alert">${t.unknownDatacenter(datacenter.name, local)} <a href=${viewUrl("", { dc: local })}>${t.openDatacenter(local)}</a></p>`;
  }
  if (!datacenter.isRemote() || !datacenter.copy) return null;
  const { isUp, ageMs } = datacenter.copy;
  const copy = ageMs === null ? t.noCopy : t.copyAge(ageMs < 1000 ? t.ms(ageMs) : age(t, -ageMs, 0));
  return html`<p class=${isUp ? "notice" : "notice critical"} data-link=${isUp ? "up" : "down"}>${(isUp ? t.remoteView : t.linkDown)(datacenter.name, local)} ${copy}</p>`;
}
