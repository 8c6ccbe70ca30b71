// Applies the reader's filters and keeps them in the URL fragment: #system=walrus,kafka&tier=synced
(() => {
  const form = document.getElementById("choice");
  const boxes = [...form.querySelectorAll("input")];
  const kinds = ["machine", "system", "tier", "workload"];
  const parts = [...document.querySelectorAll(kinds.map((kind) => `main [data-${kind}]`).join())];
  const faded = document.head.appendChild(document.createElement("style"));

  const isWanted = (kind, value) => {
    const box = boxes.find((box) => box.name === kind && box.value === value);
    return !box || box.checked;
  };

  const show = () => {
    for (const part of parts) part.hidden = !kinds.every((kind) => isWanted(kind, part.dataset[kind]));
    let shown = 0;
    for (const list of document.querySelectorAll(".bars")) {
      const bars = [...list.children].filter((bar) => !bar.hidden);
      const most = Math.max(...bars.map((bar) => Number(bar.dataset.value)));
      for (const bar of bars) bar.style.setProperty("--share", bar.dataset.value / most);
      const section = list.parentElement;
      section.hidden ||= bars.length === 0;
      shown += section.hidden ? 0 : 1;
    }
    form.querySelector("output").textContent = shown ? "" : "No results match these filters.";
    // Charts keep their layout, so deselected systems are faded instead of removed.
    const pale = boxes.filter((box) => box.dataset.tone && !box.checked).map((box) => box.dataset.tone);
    faded.textContent = pale.map((tone) => `figure [fill="${tone}"],figure [stroke="${tone}"]{opacity:.08}`).join("");
  };

  const read = () => {
    if (location.hash && !location.hash.includes("=")) return;
    const wanted = new URLSearchParams(location.hash.slice(1));
    for (const box of boxes) {
      const list = wanted.get(box.name);
      box.checked = list === null || list.split(",").includes(box.value);
    }
    show();
  };

  const write = () => {
    const words = kinds.flatMap((kind) => {
      const own = boxes.filter((box) => box.name === kind);
      const chosen = own.filter((box) => box.checked).map((box) => box.value);
      return chosen.length === own.length ? [] : [`${kind}=${chosen.join(",")}`];
    });
    history.replaceState(null, "", `#${words.join("&")}`);
    show();
  };

  form.addEventListener("change", write);
  form.addEventListener("reset", () => setTimeout(write));
  addEventListener("hashchange", read);
  // In-page links must not overwrite the filters in the URL.
  document.querySelector("nav").addEventListener("click", (event) => {
    const target = event.target.hash && document.querySelector(event.target.hash);
    if (!target) return;
    event.preventDefault();
    target.scrollIntoView();
    target.tabIndex = -1;
    target.focus({ preventScroll: true });
  });
  form.hidden = false;
  read();
})();
