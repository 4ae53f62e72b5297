// Line icons on a 24-pixel grid, and the logo.

import { html } from "./render.js";

const PATHS = {
  overview: "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z",
  services: "M12 3l8 4.5v9L12 21l-8-4.5v-9zM4 7.5l8 4.5 8-4.5M12 12v9",
  nodes: "M4 4h16v6H4zM4 14h16v6H4zM7.5 7h.01M7.5 17h.01",
  keys: "M9 4C5 4 8 12 4 12c4 0 1 8 5 8M15 4c4 0 1 8 5 8-4 0-1 8-5 8",
  locks: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
  intentions: "M3 12h11M10 7l5 5-5 5M20 4v16",
  activity: "M3 12h4l3-7 4 14 3-7h4",
  cluster: "M12 3a2.5 2.5 0 1 0 .01 0M5 15a2.5 2.5 0 1 0 .01 0M19 15a2.5 2.5 0 1 0 .01 0M10.5 8l-4 7M13.5 8l4 7M8 18h8",
  access: "M12 3l7 3v6c0 4-3 7.5-7 9-4-1.5-7-5-7-9V6zM9 12l2 2 4-4",
  folder: "M3 6h6l2 2.5h10V19H3z",
  file: "M6 3h8l4 4v14H6zM14 3v4h4",
  passing: "M5 12.5l4.5 4.5L19 7.5",
  maintenance: "M9.5 7.5v9M14.5 7.5v9",
  warning: "M12 6v8M12 18h.01",
  critical: "M7 7l10 10M17 7L7 17",
};

export const icon = (name) => html`<svg class="icon" viewBox="0 0 24 24" aria-hidden="true"><path d=${PATHS[name]}></path></svg>`;

export const logo = () => html`
  <svg class="logo" viewBox="0 0 32 32" aria-hidden="true">
    <rect width="32" height="32" rx="8"></rect><path d="M9 22l7-12 7 12"></path>
    <circle cx="16" cy="10" r="4"></circle><circle cx="9" cy="22" r="2.8"></circle><circle cx="23" cy="22" r="2.8"></circle>
  </svg>`;
