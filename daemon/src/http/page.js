// Updates the status page in place. A reload would keep an old page unchanged while its daemon hangs, and would
// replace the links to the other hosts by the browser's error page once the daemon has exited.

const UPDATE_INTERVAL_MS = 10000;
// A daemon without a leader takes a few seconds to answer.
const STALE_AFTER_MS = 25000;
const REQUEST_TIMEOUT_MS = 30000;

// The wall clock also runs while the computer sleeps.
let updatedAtMs = Date.now();
let hasFailed = false;
let title = document.title;

function showAge() {
  const ageMs = Math.max(0, Date.now() - updatedAtMs);
  const seconds = Math.floor(ageMs / 1000);
  const age = seconds < 120 ? `${seconds} s` : `${Math.floor(seconds / 60)} min`;
  document.getElementById("age").textContent = `This page is ${age} old.`;

  const isStale = hasFailed || ageMs > STALE_AFTER_MS;
  document.documentElement.classList.toggle("stale", isStale);
  document.title = isStale ? "out of date - checkpoint-store" : title;
}

function show(page) {
  const sections = [...document.querySelectorAll("section")];
  const positions = sections.map((section) => [section.id, section.scrollLeft, section.scrollTop]);
  document.querySelector("main").replaceWith(page.querySelector("main"));
  for (const [id, left, top] of positions) {
    document.getElementById(id)?.scrollTo(left, top);
  }
  title = page.title;
}

async function update() {
  try {
    const response = await fetch(location.href, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (!response.ok) {
      throw new Error(response.statusText);
    }
    show(new DOMParser().parseFromString(await response.text(), "text/html"));
    updatedAtMs = Date.now();
    hasFailed = false;
  } catch {
    hasFailed = true;
  }

  showAge();
  setTimeout(update, UPDATE_INTERVAL_MS);
}

showAge();
setInterval(showAge, 1000);
document.addEventListener("visibilitychange", showAge);
setTimeout(update, UPDATE_INTERVAL_MS);
