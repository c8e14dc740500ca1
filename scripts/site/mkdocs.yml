site_name: DataWarehouse FS
docs_dir: ../../docs
site_dir: ../../build/manual
strict: true
use_directory_urls: false
theme:
  name: readthedocs
  highlightjs: false # it would be loaded from another host
plugins: [search]
hooks: [hooks.py]
markdown_extensions:
  - toc: {permalink: true}
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
