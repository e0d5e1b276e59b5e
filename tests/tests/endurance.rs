//! Long loads that grow or saturate a cluster. The long tier runs these tests in its part `disks`.

mod growth;
mod saturation;
