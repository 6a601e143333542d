// Clicking a legend entry toggles its series.
for (const key of document.querySelectorAll("svg .key")) {
  const name = key.dataset.series;
  const marks = [...key.ownerSVGElement.querySelectorAll("g, rect")]
    .filter((mark) => !mark.closest(".key"))
    .filter((mark) => mark.dataset.series === name || mark.classList.contains(name));
  if (marks.length === 0) continue;
  const toggle = () => {
    const hides = key.classList.toggle("off");
    key.setAttribute("aria-pressed", !hides);
    for (const mark of marks) mark.classList.toggle("hidden", hides);
  };
  // Screen readers skip the contents of an SVG with the role "img", so change the role to make the legend
  // buttons reachable.
  key.ownerSVGElement.setAttribute("role", "group");
  key.setAttribute("role", "button");
  key.setAttribute("tabindex", "0");
  key.setAttribute("aria-pressed", "true");
  key.addEventListener("click", toggle);
  key.addEventListener("keydown", (event) => {
    if (!["Enter", " "].includes(event.key)) return;
    event.preventDefault();
    toggle();
  });
}
// The "Save as PNG" button downloads a figure as it is currently shown, at twice its size. The image is
// rendered outside the page, so it needs its own copy of the page's styles.
for (const button of document.querySelectorAll("button.save")) {
  button.addEventListener("click", async () => {
    const section = button.closest("section");
    const shown = section.querySelector("svg");
    const svg = shown.cloneNode(true);
    const style = document.createElementNS("http://www.w3.org/2000/svg", "style");
    style.textContent = document.querySelector("style").textContent;
    svg.prepend(style);
    const { width, height } = shown.viewBox.baseVal;
    const picture = new Image(width, height);
    const text = new XMLSerializer().serializeToString(svg);
    picture.src = "data:image/svg+xml;charset=utf-8," + encodeURIComponent(text);
    await picture.decode();
    const canvas = document.createElement("canvas");
    [canvas.width, canvas.height] = [2 * width, 2 * height];
    const context = canvas.getContext("2d");
    context.fillStyle = getComputedStyle(document.documentElement).backgroundColor;
    context.fillRect(0, 0, canvas.width, canvas.height);
    context.drawImage(picture, 0, 0, canvas.width, canvas.height);
    const link = document.createElement("a");
    link.download = section.id + ".png";
    link.href = canvas.toDataURL("image/png");
    link.click();
  });
}
